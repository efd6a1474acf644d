"""`make docs` builds a searchable site with the API's docstrings, and fails on a broken link."""

import shutil
import subprocess
import sys

import pytest

from tests.acceptance.stack import ROOT

pytestmark = pytest.mark.long


def build(folder):
    command = [sys.executable, "-m", "zensical", "build", "--clean", "--strict"]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)


def test_the_site_links_to_each_entry_and_finds_its_docstring(tmp_path):
    shutil.copytree(ROOT / "docs", tmp_path / "docs")
    shutil.copy(ROOT / "mkdocs.yml", tmp_path)
    done = build(tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    page = (tmp_path / "site/reference/python-api/index.html").read_text("utf-8")
    assert 'id="outbox_core.Outbox.publish"' in page
    assert 'href="#outbox_core.Outbox.publish"' in page.partition("<table>")[2].partition("</table>")[0]
    assert "Thread-safe and fork-safe" in (tmp_path / "site/search.json").read_text("utf-8")


@pytest.mark.parametrize(("link", "code"), [("#home", 0), ("missing.md", 1), ("index.md#missing", 1)])
def test_a_broken_link_fails_the_build(tmp_path, link, code):
    (tmp_path / "mkdocs.yml").write_text((ROOT / "mkdocs.yml").read_text("utf-8").partition("\nnav:")[0])
    (tmp_path / "docs").mkdir()
    (tmp_path / "docs/index.md").write_text(f"# Home\n\n[A link]({link})\n")
    assert build(tmp_path).returncode == code
