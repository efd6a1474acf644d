"""Fill the Markdown files of benchmarks/templates with figures. Each is the block of that name in a page.

`{cost-busy/outbox/cpu}` stands for the median of the figure `outbox/cpu` of the case `cost-busy`, with three
significant digits. `{cost-busy/outbox/cpu;1}` has one decimal place instead. A figure from several rounds is followed
by its range.
"""

from __future__ import annotations

import re
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.figures import NOT_MEASURED, Spread, in_each_round, number

PLACEHOLDER = re.compile(r"\{(?P<case>[\w-]+)/(?P<path>[^;}]+)(?:;(?P<decimals>\d))?\}")
TEMPLATES = {path.stem: path.read_text("utf-8") for path in sorted(Path(__file__).with_name("templates").glob("*.md"))}


def cases_in(template: str) -> set[str]:
    """Return the names of the cases whose figures a template shows."""
    return {found["case"] for found in PLACEHOLDER.finditer(template)}


def filled(cases: dict[str, Any]) -> dict[str, str]:
    """Return the text of each template whose cases have all run. The pages keep their text for the others."""
    return {
        name: PLACEHOLDER.sub(partial(_figure, cases), template)
        for name, template in TEMPLATES.items()
        if cases_in(template) <= cases.keys()
    }


def _figure(cases: dict[str, Any], placeholder: re.Match[str]) -> str:
    try:
        spread = Spread.of(in_each_round(cases[placeholder["case"]], placeholder["path"]))
    except LookupError:
        return NOT_MEASURED
    decimals = placeholder["decimals"]
    median, least, most = (
        f"{value:,.{decimals}f}" if decimals else number(value) for value in (spread.median, spread.least, spread.most)
    )
    return median if least == most else f"{median} ({least}\N{EN DASH}{most})"
