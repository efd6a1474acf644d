"""The demo, as `make demo` runs it: it ends by itself with everything settled, and leaves no process."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import psutil
import pytest

from examples.demo.ledger import Ledger
from tests.deliveries import EXAMPLES, delivery_files

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[2]


def of_this_demo(folder: Path) -> list[str]:
    """The command lines of processes that run in the demo's folder."""
    found = []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.NoSuchProcess, psutil.AccessDenied):
            if process.environ().get("TMPDIR", "").startswith(str(folder)) and process.status() != psutil.STATUS_ZOMBIE:
                found.append(" ".join(process.cmdline()))
    return found


def of_demo(folder: Path) -> dict[str, str]:
    """The environment of a demo. Its temporary folder also marks its processes."""
    others = {name: value for name, value in os.environ.items() if not name.startswith(("OUTBOX_", "DEMO"))}
    return {**others, "TMPDIR": str(folder)}


def play(folder: Path, **settings: str) -> subprocess.CompletedProcess[str]:
    done = play_once(folder, **settings)
    # Another test's stack may take the free port that this one's Flower has found, before it listens there.
    return play_once(folder, **settings) if "Address already in use" in done.stderr else done


def play_once(folder: Path, **settings: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "examples.demo"],
        cwd=ROOT,
        env={**of_demo(folder), **settings},
        capture_output=True,
        text=True,
        check=False,
        timeout=280,
    )


@pytest.mark.alone
@pytest.mark.parametrize("source", delivery_files(), ids=lambda path: path.parent.name)
def test_the_demo_settles_every_delivery_and_leaves_nothing(source: Path) -> None:
    with tempfile.TemporaryDirectory(prefix="demo-test-") as name:
        folder = Path(name)
        done = play(folder, **({} if source == EXAMPLES else {"DEMO_INPUT": str(source)}))
        assert done.returncode == 0, done.stdout + done.stderr
        assert "Lost: 0. Repeated: 0. Unexpected: 0." in done.stdout
        assert "Runs of the task: 1. Labels left: urgent." in done.stdout
        assert "rolled back: 0." in done.stdout
        assert re.search(r"interrupted and started again: [12]\.", done.stdout), done.stdout
        counts = dict(re.findall(r"^   ([\w-]+) +(\d+) +\2 +0 +0 +0$", done.stdout, re.MULTILINE))
        notifications = int(counts.pop("notifications"))
        assert notifications == 7 if source == EXAMPLES else notifications > 0
        assert counts == {"one-shots": "1", "payments": "21", "receipts": "21", "deletions": "1"}
        assert of_this_demo(folder) == []
        assert list(folder.iterdir()) == []


@pytest.mark.soak
@pytest.mark.parametrize("end", ["SIGTERM", pytest.param("broken pipe", marks=pytest.mark.long)])
def test_a_demo_that_is_cut_short_leaves_no_folder_and_no_process(end: str) -> None:
    with tempfile.TemporaryDirectory(prefix="demo-test-") as name:
        with subprocess.Popen(
            [sys.executable, "-m", "examples.demo"],
            cwd=ROOT,
            env=of_demo(Path(name)),
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        ) as demo:
            if demo.stdout is None or demo.stderr is None:
                raise AssertionError("no pipes")
            first = demo.stdout.readline()
            assert first.startswith("Flower's Outbox tab"), first + demo.stderr.read()
            if end == "SIGTERM":
                demo.send_signal(signal.SIGTERM)
            else:
                demo.stdout.close()
            said = demo.stderr.read()
            code = demo.wait(timeout=60)
        assert (code, said.splitlines()) == ((130, ["demo: stopped"]) if end == "SIGTERM" else (141, []))
        assert of_this_demo(Path(name)) == []
        assert list(Path(name).iterdir()) == []


@pytest.mark.promise("O06")
def test_an_unknown_mode_is_reported(tmp_path: Path) -> None:
    done = play(tmp_path, DEMO="sty")
    assert (done.returncode, done.stdout) == (2, "")
    assert done.stderr == "demo: DEMO=sty is invalid; DEMO=stay keeps everything running afterwards\n"
    assert list(tmp_path.iterdir()) == []


@pytest.mark.promise("O06")
@pytest.mark.parametrize("text", ["", "{not json"], ids=["missing", "bad line"])
def test_bad_deliveries_end_the_demo_before_anything_starts(tmp_path: Path, text: str) -> None:
    file = tmp_path / "deliveries.jsonl"
    if text:
        file.write_text(text)
    done = play(tmp_path, DEMO_INPUT=str(file))
    assert (done.returncode, done.stdout) == (2, "")
    assert len(done.stderr.splitlines()) == 1
    assert done.stderr.startswith("demo: ")


def test_the_ledger_reports_lost_repeated_and_unexpected_work(mongo_harness, capsys):
    entries = mongo_harness.store.database["ledger"]
    entries.insert_many({"kind": "payments", "key": key} for key in "aaaaz")
    ledger = Ledger(entries)
    ledger.expected["payments"].update("abc")
    assert not ledger.report()
    assert "Lost: 2. Repeated: 3. Unexpected: 1." in capsys.readouterr().out
