"""The source of a release, from the git history."""

import subprocess

import pytest

from tests.acceptance.stack import ROOT

RELEASE = "0fcb560"


def extract_release(folder, release=RELEASE):
    archive = subprocess.run(["git", "archive", release], cwd=ROOT, capture_output=True, check=False)  # noqa: S607
    if archive.returncode:
        pytest.skip("the release is not in this checkout's history")
    (folder / "release").mkdir()
    subprocess.run(["tar", "x"], cwd=folder / "release", input=archive.stdout, check=True)  # noqa: S607
    return folder / "release"
