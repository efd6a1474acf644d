"""The three starts on the manual's first page stay short, and need none of the terms of bots and boards."""

import re
from pathlib import Path

import pytest

DOCS = Path(__file__).parents[2] / "docs"
INDEX = (DOCS / "index.md").read_text("utf-8")
STARTS = re.findall(r"^\d\. \[[^\]]+\]\(([^)]+)\)", INDEX, re.MULTILINE)
MOST_WORDS = 2_500


def test_each_start_is_short_and_ends_with_a_test():
    """Words are counted as by `wc -w`, so code and the bars of tables count too."""
    assert len(STARTS) == 3
    for page in STARTS:
        text = (DOCS / page).read_text("utf-8")
        assert len(text.split()) <= MOST_WORDS, page
        assert "pip install" in text, page
        assert "def test_" in text.rpartition("\n## ")[2], page


@pytest.mark.parametrize("page", ["index.md", *STARTS])
def test_a_start_does_not_mention_bots_boards_or_effects(page):
    prose = re.sub(r"(?s)```.*?```|`[^`]+`|effect-outbox|side\s+effects?", "", (DOCS / page).read_text("utf-8"))
    assert re.findall(r"\b(?:bots?|boards?|effects?)\b", prose, re.IGNORECASE) == []
