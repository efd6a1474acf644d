"""Follow the manual's three starts: save their files, and run their commands in order under `outbox dev`."""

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
pytestmark = pytest.mark.long


def comparable(output):
    """Remove the durations, host names and column widths, which differ between runs."""
    return " ".join(re.sub(r"[\d.]+ (s|min)\b|@\S+", "", output).split())


class Reader:
    """Takes a page's blocks one after another, in a folder of its own."""

    def __init__(self, folder, page):
        self.folder = folder
        self.blocks = re.findall(r"^```(\w+)\n(.*?)^```$", (ROOT / page).read_text("utf-8"), re.DOTALL | re.MULTILINE)
        self.environment = {
            name: text for name, text in os.environ.items() if not name.startswith(("OUTBOX_", "PYTEST_"))
        }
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
        """Run the next commands in the second terminal, where the files that the page sources are in effect."""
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

    def wait_for(self, task_id, **fields):
        query = {"event_id": task_id, **fields}
        wait_until(lambda: self.database["trigger_effects"].count_documents(query), 90, str(query))

    def run_the_test(self):
        """Skip the remaining examples, which are not whole programs, and run the test with which the page ends."""
        del self.blocks[:-2]
        self.save()
        assert "1 passed" in self.run()


@pytest.fixture
def reader(tmp_path, page):
    """A reader who has installed the package, saved the first files and started the stack."""
    reader = Reader(tmp_path, page)
    assert "pip install" in reader.take("sh")
    (tmp_path / ".venv").symlink_to(sys.prefix)
    while reader.blocks[0][0] == "python":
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


@pytest.mark.parametrize("page", ["docs/tutorial.md"])
def test_tasks_become_durable(reader):
    wait_for = reader.wait_for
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
    reader.run_the_test()


@pytest.mark.parametrize("page", ["docs/how-to/steps.md"])
def test_a_workflow_waits_for_its_approval(reader):
    reader.run()
    reader.wait_for("order-17", waits_for="wait_for:approved")
    assert "suspended" in reader.run()
    reader.wait_for("order-17", state="done")
    reader.run()
    reader.run_the_test()


@pytest.mark.parametrize("page", ["docs/how-to/entities.md"])
def test_an_entity_replies(reader):
    assert re.match(r"The trial ends at 2\d{3}-", reader.run())
    reader.run_the_test()
