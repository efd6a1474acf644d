"""The links, commands, settings and collections in the documentation exist."""

from __future__ import annotations

import dataclasses
import re
from datetime import timedelta
from pathlib import Path

import pytest

import outbox_core
from outbox_core.cli import outbox
from outbox_core.common.limits import Limits, parse_duration
from outbox_core.engine.model.states import diagram
from outbox_core.schema.steps import STEPS
from outbox_core.settings import Settings, parse_count, variable_names
from tasks.app import app

ROOT = Path(__file__).parents[2]
PATTERNS = ("*.md", "docs/**/*.md", "outbox_core/**/*.md", "tests/*.md", "tests/simulation/*.md")
DOCUMENTS = sorted(path.relative_to(ROOT) for pattern in PATTERNS for path in ROOT.glob(pattern))


TEXT = "\n".join((ROOT / document).read_text("utf-8") for document in DOCUMENTS)
ROWS = re.findall(r"^\| `(\w+)` \| *`?([^|]*?)`? *\|(.*)", TEXT, re.MULTILINE)
"""The first two cells and the remainder of every table row that starts with a name."""
API_ENTRY = re.compile(r'^<a id="(\S+)"></a>$', re.MULTILINE)
RELEASE_NUMBER = re.compile(r"(?<![\w.])0\.\d+\.\d+(?!\.?\d)|\b(?:[Rr]elease|[Vv]ersion)\s+0\.\d+")
PAGES_ABOUT_RELEASES = {"upgrading.md", "changelog.md", "benchmarks.md", "comparison.md"}


def prose(page: Path) -> str:
    return re.sub(r"^```.*?^```$", "", page.read_text("utf-8"), flags=re.DOTALL | re.MULTILINE)


def anchors(page: Path) -> set[str]:
    """Return the anchors that GitHub generates for a page's headings, and those of its API entries."""
    found = set(API_ENTRY.findall(prose(page)))
    for heading in re.findall(r"^#+ (.+)", prose(page), re.MULTILINE):
        anchor = slug = re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")
        repeats = 0
        while anchor in found:
            repeats += 1
            anchor = f"{slug}-{repeats}"
        found.add(anchor)
    return found


def test_the_state_diagram_is_generated_from_the_state_machine() -> None:
    assert diagram() in TEXT


def test_every_setting_is_documented_with_its_default() -> None:
    rows = {row[:2] for row in ROWS if row[2] and re.match(r"OUTBOX_(?!TEST_|DEV_)", row[0])}
    assert sorted(name for name, _ in rows) == sorted(variable_names())
    shown = dict(rows)
    for limit in dataclasses.fields(Limits):
        text = shown[f"OUTBOX_{limit.name.upper()}"]
        parse = {timedelta: parse_duration, int: parse_count, bool: {"on": True, "off": False}.get}
        assert limit.default == (None if text == "unset" else parse[type(limit.default)](text))
    settings = Settings.model_construct()
    assert shown["OUTBOX_MONGO_URL"] == settings.mongo_url.get_secret_value()
    assert shown["OUTBOX_BROKER_URL"] == settings.broker_url.get_secret_value()
    assert shown["OUTBOX_MONGO_DB"] == settings.mongo_db
    assert (shown["OUTBOX_HINTS"], settings.hints) == ("on", True)
    assert (shown["OUTBOX_BOTS"], settings.bots) == ("", ())
    assert (shown["OUTBOX_GITHUB_SECRET"], settings.github_secret) == ("", None)
    assert (shown["OUTBOX_WEBHOOK_SECRETS"], settings.webhook_secrets) == ("", {})
    assert (shown["OUTBOX_WEBHOOK_ALLOW_PRIVATE"], settings.webhook_allow_private) == ("off", ())


def test_every_collection_is_documented() -> None:
    made = {collection.name for step in STEPS for collection in step.collections}
    assert {name for name, *_ in ROWS} >= made | {"schema_versions"}


@pytest.mark.parametrize("document", DOCUMENTS, ids=str)
def test_every_command_of_ours_that_a_document_shows_exists(document: Path) -> None:
    commands = set(outbox.list_commands(None))
    text = (ROOT / document).read_text("utf-8")
    # Span names also start with "outbox". Their table has the span kind in its second column.
    text = re.sub(r"^\|[^|]+\| (producer|consumer|internal) \|", "", text, flags=re.MULTILINE)
    shown = set(re.findall(r"(?:^|`|bin/)outbox ([a-z][a-z-]*)", text, re.MULTILINE))
    assert shown <= commands, shown - commands


def test_the_app_called_tasks_is_named_only_in_the_section_on_the_ready_made_app() -> None:
    section = (ROOT / "docs/events/bots.md").read_text("utf-8").partition("## The ready-made app")[2]
    manual = "\n".join(
        (ROOT / document).read_text("utf-8") for document in DOCUMENTS if document.name != "GUARANTEES.md"
    )
    assert manual.count("-A tasks") == section.count("-A tasks") > 0


def test_every_page_that_the_code_names_exists() -> None:
    files = [
        path for folder in ("outbox_core", "tasks", "examples", "benchmarks") for path in ROOT.glob(f"{folder}/**/*.py")
    ]
    files += ROOT.glob("compose/**/*.yaml")
    named = {name for path in files for name in re.findall(r"\bdocs/[\w/-]+\.md", path.read_text("utf-8"))}
    assert named
    assert [name for name in named if not (ROOT / name).exists()] == []


def test_the_documented_queues_exist() -> None:
    names = {queue.name for queue in app.conf.task_queues}
    assert names == {"drain", "effects", "lifecycle", "maintenance"}
    for choice in re.findall(r"-Q ([a-z,]+)", TEXT):
        assert set(choice.split(",")) <= names


@pytest.mark.parametrize("document", DOCUMENTS, ids=str)
def test_every_link_leads_to_a_file_and_heading(document: Path) -> None:
    page = ROOT / document
    broken = []
    for link in re.findall(r"\]\(([^):]+)\)", prose(page)):
        path, _, anchor = link.partition("#")
        target = page.parent / path if path else page
        if not target.exists() or (anchor and anchor not in anchors(target)):
            broken.append(link)
    assert broken == []


def test_the_api_reference_has_every_export() -> None:
    """The names that only workers and commands use are listed for contributors."""
    internal = prose(ROOT / "CONTRIBUTING.md").partition("## Compatibility and style")[2].partition("\n## ")[0]
    entries = [path.removeprefix("outbox_core.") for path in API_ENTRY.findall(TEXT)]
    documented = {*entries, *re.findall(r"`(\w+)", internal)}
    assert set(outbox_core.__all__) <= documented


@pytest.mark.parametrize("document", [one for one in DOCUMENTS if one.name.endswith("-api.md")], ids=str)
def test_an_api_page_begins_with_a_sentence_for_each_name(document: Path) -> None:
    text = prose(ROOT / document)
    introduction = text.partition("\n## ")[0]
    listed = re.findall(r"^\| \[`[\w.]+`\]\(#(\S+)\) \| .+\. \|$", introduction, re.MULTILINE)
    assert listed == API_ENTRY.findall(text)


def test_the_guides_and_references_name_no_release() -> None:
    """A note about an earlier release belongs in docs/upgrading.md."""
    pages = [page for page in ROOT.glob("docs/**/*.md") if page.name not in PAGES_ABOUT_RELEASES]
    pages = [page for page in pages if not page.name.endswith("-api.md")]  # These are generated from docstrings.
    assert [(page, number) for page in pages for number in RELEASE_NUMBER.findall(prose(page))] == []
    assert RELEASE_NUMBER.search(prose(ROOT / "docs/upgrading.md"))


def test_only_the_page_of_checks_describes_strict() -> None:
    pages = [ROOT / "README.md", *ROOT.glob("docs/**/*.md")]
    pages = [page for page in pages if page.name not in PAGES_ABOUT_RELEASES and not page.name.endswith("-api.md")]
    assert [page.name for page in pages if re.search(r"`strict|strict=", page.read_text("utf-8"))] == ["checks.md"]


def test_every_page_is_in_the_menu_of_the_site() -> None:
    menu = re.findall(r"[\w/-]+\.md", (ROOT / "mkdocs.yml").read_text("utf-8").partition("\nnav:")[2])
    assert {ROOT / "docs" / name for name in menu} == set(ROOT.glob("docs/**/*.md"))


@pytest.mark.parametrize("document", DOCUMENTS, ids=str)
def test_every_file_that_a_document_names_exists(document: Path) -> None:
    """Modules are named from the root, or from outbox_core."""
    named = set(re.findall(r"`((?:[a-z_]+/)+(?:[a-z_]+\.[a-z]+)?)`", (ROOT / document).read_text("utf-8")))
    places = (ROOT, ROOT / "outbox_core")
    assert [name for name in named if not any((place / name).exists() for place in places)] == []


def test_the_reading_order_names_definitions_that_exist() -> None:
    table = (ROOT / "docs" / "architecture.md").read_text("utf-8").split("## Reading order")[1].split("\n\n")[2]
    rows = re.findall(r"^\| `(\S+)` \| `(?:\w+\.)?(\w+)`", table, re.MULTILINE)
    assert rows
    texts = [(ROOT / "outbox_core" / file).read_text("utf-8") for file, _ in rows]
    assert all(re.search(rf"(def|class) {name}\b", text) for (_, name), text in zip(rows, texts, strict=True))


@pytest.mark.parametrize("document", [one for one in DOCUMENTS if one.parent.name == "how-to"], ids=str)
def test_the_guides_for_tasks_do_not_use_the_terms_of_events(document: Path) -> None:
    text = re.sub(r"`[^`]+`|\]\([^)]+\)", "", prose(ROOT / document))
    assert re.findall(r"\b(?:bots?|dead[ -]letters?|replay\w*)\b", text, re.IGNORECASE) == []
