"""Export an earlier revision of the package, so that a case can measure it in the same run."""

from __future__ import annotations

import subprocess
import tempfile
from pathlib import Path
from zipfile import ZipFile

from benchmarks.contestant import Unavailable

ROOT = Path(__file__).parents[1]
LAST_RELEASE = "ba860fea"
LAST_VERSION = "0.8.0"


def export(revision: str, cache: Path) -> Path:
    """Return a folder with the revision's `outbox_core`. Raises Unavailable if git cannot provide it."""
    try:
        commit = commit_of(revision)
        folder = cache / f"release-{commit}"
        if not folder.exists():
            _extract(commit, folder)
    except (OSError, subprocess.CalledProcessError) as error:
        raise Unavailable(f"git cannot export the revision {revision!r}; use a clone with its full history") from error
    return folder


def commit_of(revision: str) -> str:
    """Return the full id of a revision's commit."""
    return _git("rev-parse", "--verify", "--end-of-options", f"{revision}^{{commit}}")


def _extract(commit: str, folder: Path) -> None:
    with tempfile.TemporaryDirectory(dir=folder.parent) as scratch:
        archive = Path(scratch, "source.zip")
        source = Path(scratch, "source")
        _git("archive", f"--output={archive}", commit, "outbox_core", "beat_schedule.py")
        with ZipFile(archive) as files:
            files.extractall(source)
        source.rename(folder)


def _git(*words: str) -> str:
    argv = ["git", *words]
    return subprocess.run(argv, cwd=ROOT, check=True, capture_output=True, text=True).stdout.strip()
