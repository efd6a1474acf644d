"""`make docs` builds a searchable site with the API's docstrings, and fails on a broken link."""

import re
import shutil
import subprocess
import sys

import pytest

from outbox_core import Outbox
from outbox_core.testing import OutboxTest
from tests.acceptance.stack import ROOT

pytestmark = pytest.mark.long


def build(folder):
    command = [sys.executable, "-m", "zensical", "build", "--clean", "--strict"]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)


def test_the_site_has_every_method_and_finds_its_docstring(tmp_path):
    shutil.copytree(ROOT / "docs", tmp_path / "docs")
    shutil.copy(ROOT / "mkdocs.yml", tmp_path)
    done = build(tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    page = (tmp_path / "site/reference/python-api/index.html").read_text("utf-8")
    all_pages = "\n".join(path.read_text("utf-8") for path in tmp_path.glob("site/reference/*-api/index.html"))
    internal = (ROOT / "CONTRIBUTING.md").read_text("utf-8").partition("## Compatibility")[2].partition("\n## ")[0]
    documented = {*re.findall(r'id="[\w.]+\.Outbox(?:Test)?\.(\w+)"', all_pages), *re.findall(r"`(\w+)", internal)}
    assert {name for name in (*dir(Outbox), *dir(OutboxTest)) if not name.startswith("_")} <= documented
    assert 'href="#outbox_core.Outbox.publish"' in page.partition("<table>")[2].partition("</table>")[0]
    assert "Thread-safe and fork-safe" in (tmp_path / "site/search.json").read_text("utf-8")


@pytest.mark.parametrize(("link", "code"), [("#home", 0), ("missing.md", 1), ("index.md#missing", 1)])
def test_a_broken_link_fails_the_build(tmp_path, link, code):
    (tmp_path / "mkdocs.yml").write_text((ROOT / "mkdocs.yml").read_text("utf-8").partition("\nnav:")[0])
    (tmp_path / "docs").mkdir()
    (tmp_path / "docs/index.md").write_text(f"# Home\n\n[A link]({link})\n")
    assert build(tmp_path).returncode == code
