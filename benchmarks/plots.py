"""Draw the plot of docs/benchmarks.md: `python plots.py results.json folder`.

It runs in an environment that has only matplotlib. Results without the case `throughput` have no plot.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import matplotlib as mpl  # type: ignore[import-not-found]  # installed by the report, in an environment of its own

mpl.use("svg")
from matplotlib import pyplot as plt

OURS = "outbox"
OUR_COLOUR, PEER_COLOUR = "#1f6feb", "#bf8700"
LABELS = {OURS: "effect-outbox", "python-outbox": "faststream-outbox"}
NOT_PEERS = ("raw", "outbox-")
"""Name prefixes of the raw limit and of the outbox's other variants."""

mpl.rcParams.update(
    {"svg.fonttype": "none", "svg.hashsalt": "benchmarks", "font.size": 10, "axes.spines.top": False}
    | {"axes.spines.right": False, "figure.facecolor": "white"}
)


def throughput(case: dict[str, Any], path: Path) -> None:
    """Draw a bar for the outbox and for each peer at two processes. The same figures give the same bytes."""
    found = case["figures"]["2"]
    names = [name for name in found if "rate" in found[name] and not name.startswith(NOT_PEERS)]
    names.sort(key=lambda name: found[name]["rate"]["median"])
    rates = [found[name]["rate"] for name in names]
    below = [rate["median"] - rate["least"] for rate in rates]
    above = [rate["most"] - rate["median"] for rate in rates]
    figure, axes = plt.subplots(figsize=(8, 0.3 * len(names) + 1.2))
    axes.barh(
        [LABELS.get(name, name) for name in names],
        [rate["median"] for rate in rates],
        xerr=[below, above],
        color=[OUR_COLOUR if name == OURS else PEER_COLOUR for name in names],
        capsize=3,
    )
    for position, rate in enumerate(rates):
        axes.annotate(f"{rate['median']:,.0f}", (rate["most"], position), (6, -3), textcoords="offset points")
    axes.margins(x=0.12)
    axes.set_xlabel("Jobs a second on 2 worker processes (median and range)")
    figure.tight_layout()
    figure.savefig(path, metadata={"Date": None})
    plt.close(figure)


def main() -> None:
    results, folder = json.loads(Path(sys.argv[1]).read_text("utf-8")), Path(sys.argv[2])
    case = results["cases"].get("throughput", {})
    if case.get("figures"):
        throughput(case, folder / "throughput.svg")


if __name__ == "__main__":
    main()
