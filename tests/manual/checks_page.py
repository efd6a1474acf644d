"""Generate the list in docs/reference/checks.md from the catalogue: `python -m tests.manual.checks_page`."""

import textwrap
from pathlib import Path

from outbox_core.common.check_catalogue import Check, Response
from tests.manual.check_examples import EXAMPLES

PAGE = Path(__file__).parents[2] / "docs/reference/checks.md"
MARKER = "<!-- The rest is generated from the catalogue by `python -m tests.manual.checks_page`. -->\n"
HEADINGS = {
    Response.NOT_LOADED: "Checks that keep the app from loading",
    Response.CALL_RAISES: "Checks that refuse a call",
    Response.TASK_FAILS: "Checks that fail a task",
    Response.HELD: "Checks that hold a workflow",
    Response.RAISES_IF_STRICT: "Checks of code that Celery accepts",
    Response.REPORTED: "Checks that are only reported",
}


def generated_page():
    introduction = PAGE.read_text("utf-8").partition(MARKER)[0]
    blocks = []
    for response, heading in HEADINGS.items():
        blocks.append(f"## {heading}")
        for check in sorted((one for one in Check if one.response is response), key=lambda one: one.id):
            text = textwrap.fill(f"{check.consequence} {check.fix}", 120, break_on_hyphens=False)
            example = EXAMPLES[check.id]
            code = example.code.replace("\n\n", "\n\n\n")  # As Ruff formats the page.
            blocks += [f"### {check.id}", f"```{example.language}\n{code}\n```", text]
    return introduction + MARKER + "\n" + "\n\n".join(blocks) + "\n"


if __name__ == "__main__":
    PAGE.write_text(generated_page(), "utf-8")
