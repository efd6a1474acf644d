"""Follow docs/tutorial.md: save its files, and run its commands in order under `outbox dev`."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from pymongo import MongoClient

from tests.waiting import wait_until

ROOT = Path(__file__).parents[2]
BLOCKS = re.findall(r"^```(\w+)\n(.*?)^```$", (ROOT / "docs/tutorial.md").read_text("utf-8"), re.DOTALL | re.MULTILINE)


def comparable(output):
    """Remove the durations, host names and column widths, which differ between runs."""
    return " ".join(re.sub(r"[\d.]+ (s|min)\b|@\S+", "", output).split())


class Reader:
    """Takes the tutorial's blocks one after another, in a folder of its own."""

    def __init__(self, folder):
        self.folder = folder
        self.blocks = list(BLOCKS)
        self.environment = {name: text for name, text in os.environ.items() if not name.startswith("OUTBOX_")}
        self.environment["PYTHONPATH"] = str(ROOT)

    def take(self, language):
        found, text = self.blocks.pop(0)
        assert found == language, text
        return text

    def save(self):
        text = self.take("python")
        with (self.folder / re.match(r"# (\w+\.py)", text)[1]).open("a", encoding="utf-8") as file:
            file.write(text)

    def run(self):
        """Run the next commands in the second terminal, where the files that the tutorial sources are in effect."""
        script = ". .venv/bin/activate\n. .outbox-dev/env\n" + self.take("sh")
        done = subprocess.run(
            ["/bin/sh", "-ec", script],
            cwd=self.folder,
            env=self.environment,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        if self.blocks and self.blocks[0][0] == "text":
            for shown in self.take("text").replace("...", "\n").splitlines():
                assert comparable(shown) in comparable(done.stdout)
        return done.stdout

    def save_and_wait_for_reload(self):
        log = self.folder / "dev.log"
        before = log.read_text("utf-8").count("reloaded")
        self.save()
        wait_until(lambda: log.read_text("utf-8").count("reloaded") > before, 120, "the code is reloaded")


@pytest.fixture
def reader(tmp_path):
    """A reader who has installed the package, saved the first two files and started the stack."""
    reader = Reader(tmp_path)
    assert "pip install" in reader.take("sh")
    (tmp_path / ".venv").symlink_to(sys.prefix)
    reader.save()
    reader.save()
    command, *arguments = reader.take("sh").split()
    argv = [Path(sys.executable).with_name(command), *arguments, "--json", "--no-flower"]
    with (
        (tmp_path / "dev.log").open("wb") as log,
        subprocess.Popen(argv, cwd=tmp_path, env=reader.environment, stdout=subprocess.PIPE, stderr=log) as dev,
    ):
        try:
            settings = json.loads(dev.stdout.readline())["environment"]
            with MongoClient(settings["OUTBOX_MONGO_URL"]) as client:
                reader.database = client["outbox"]
                yield reader
        finally:
            dev.terminate()


@pytest.mark.long
def test_every_command_prints_what_the_tutorial_shows(reader):
    def wait_for(task_id, **fields):
        query = {"event_id": task_id, **fields}
        wait_until(lambda: reader.database["trigger_effects"].count_documents(query), 90, str(query))

    reader.run()
    wait_for("receipt-17", state="done")
    listed = reader.run()
    assert "Thank you for order 17." in listed
    assert "succeeded" in listed

    pid = reader.folder / "task.pid"
    pid.unlink()
    reader.run()
    wait_until(lambda: pid.exists() and pid.read_text(), 30, "the task has started")
    killed = pid.read_text()
    reader.run()
    wait_for("receipt-18", state="done", claims=2)
    assert pid.read_text() != killed
    reader.run()

    reader.run()
    wait_for("receipt-19", state="failed")
    failure = reader.run()
    assert "FileNotFoundError" in failure
    assert "in send_receipt" in failure
    reader.run()
    wait_for("receipt-19", state="done")
    assert (reader.folder / "receipt-19.txt").read_text() == "Thank you for order 19.\n"

    reader.save_and_wait_for_reload()
    reader.run()
    wait_for("fulfil-20", waits_for="wait_for:approved")
    assert "suspended" in reader.run()
    wait_for("fulfil-20", state="done")
    assert reader.run() == "charged 20\nshipped 20, approved by support\n"

    reader.save_and_wait_for_reload()
    reader.run()
    wait_until(lambda: "refunded" in (reader.folder / "ledger.txt").read_text(), 60, "the event's task has run")
    reader.run()
    assert reader.blocks == []
