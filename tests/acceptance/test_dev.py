"""`outbox dev` with real processes: it works, it stops whole, it comes back with its data, and it mends itself."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import threading
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

import httpx
import psutil
import psycopg
import pytest

from tests.acceptance.processes import clean_environment
from tests.waiting import wait_until

if TYPE_CHECKING:
    from types import TracebackType

pytestmark = pytest.mark.soak

ROOT = Path(__file__).parents[2]
EXAMPLES = ROOT / "examples" / "github_deliveries.jsonl"
COMMAND = [sys.executable, "-c", "from outbox_core.cli import main; main()"]
START_S = 60
STOP_S = 40


class Dev:
    """A running `outbox dev --json` in a folder."""

    def __init__(self, folder: Path, *options: str, bots: str = "examples.bots", cwd: Path = ROOT) -> None:
        self.errors: list[str] = []
        words = ["dev", "--folder", str(folder), "--json", "--workers", "1", "--bots", bots, *options]
        self._popen = subprocess.Popen(
            [*COMMAND, *words],
            cwd=cwd,
            env=clean_environment(),
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        self.pid = self._popen.pid
        self._reader = threading.Thread(target=self._read_errors, daemon=True)
        self._reader.start()
        self.family: list[psutil.Process] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._popen.poll() is None:
            self._popen.kill()
        self._popen.wait()
        for stream in (self._popen.stdout, self._popen.stderr):
            if stream is not None:
                self._reader.join()
                stream.close()

    def await_running(self) -> dict[str, Any]:
        """Wait for its JSON; remember every process that it has started."""
        if self._popen.stdout is None:
            raise AssertionError("no stdout")
        text = self._popen.stdout.readline()
        assert text, self.errors
        found: dict[str, Any] = json.loads(text)
        self.family = psutil.Process(self.pid).children(recursive=True)
        assert {part["pid"] for part in found["parts"]} <= {process.pid for process in self.family}
        return found

    def send(self, number: signal.Signals) -> None:
        self._popen.send_signal(number)

    def exit_code(self) -> int:
        return self._popen.wait(timeout=STOP_S)

    def await_nothing_left(self) -> None:
        wait_until(lambda: not self._living(), timeout=STOP_S, what="no process is left")

    def _living(self) -> list[psutil.Process]:
        return [process for process in self.family if _runs(process)]

    def _read_errors(self) -> None:
        if self._popen.stderr is not None:
            self.errors.extend(iter(self._popen.stderr.readline, ""))


def _runs(process: psutil.Process) -> bool:
    with contextlib.suppress(psutil.NoSuchProcess):
        return bool(process.is_running() and process.status() != psutil.STATUS_ZOMBIE)
    return False


def cli(environment: dict[str, str], *words: str) -> dict[str, Any]:
    """Run a command with --json in a process of its own; return its document."""
    done = subprocess.run(
        [*COMMAND, *words, "--json"],
        cwd=ROOT,
        env={**clean_environment(), **environment},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    document: dict[str, Any] = json.loads(done.stdout)
    return document


def subscribe_to_bugs(environment: dict[str, str]) -> None:
    rule = ["--bot", "print-it", "--type", "issues", "--label", "bug"]
    cli(environment, "subscriptions", "add", "--tenant", "t", "r", *rule)


def delivered(environment: dict[str, str], count: int) -> bool:
    found = cli(environment, "stats", "--tenant", "t")
    rows: dict[str, int] = found["rows"]
    return found["undrained"] == 0 and rows == {"done:delivered": count}


def test_the_stack_runs_deliveries_stops_whole_and_finds_its_data_again(tmp_path: Path) -> None:
    folder = tmp_path / "dev"
    with Dev(folder) as first:
        found = first.await_running()
        assert [part["name"] for part in found["parts"]] == ["mongod", "redis", "worker", "flower", "beat"]
        environment = found["environment"]
        assert cli(environment, "schema", "--check") == {"applied": [], "pending": []}
        subscribe_to_bugs(environment)
        taken = cli(environment, "ingest", "--verified", str(EXAMPLES), "--tenant", "t")
        assert (taken["taken"], taken["known"], taken["refused"]) == (19, 1, 0)
        wait_until(lambda: delivered(environment, 7), timeout=30, what="seven launches of bugs are delivered")
        rows = cli(environment, "effects", "list", "--tenant", "t")["effects"]
        shown = cli(environment, "effects", "show", "--tenant", "t", rows[0]["effect_id"])["effect"]
        assert (shown["state"], shown["run"]["error"]) == ("done", None)
        wait_until(lambda: _names_in_flower(found["flower_url"]) == {shown["bot_id"]}, 20, "Flower shows the bot")
        assert "(outbox dev)" in httpx.get(found["flower_url"] + "outbox", timeout=30).text
        first.send(signal.SIGTERM)
        assert first.exit_code() == 0, first.errors
        first.await_nothing_left()

    with Dev(folder, "--no-flower") as second:
        again = second.await_running()
        assert again["environment"] == environment
        assert again["flower_url"] is None
        assert cli(environment, "effects", "list", "--tenant", "t")["effects"] == rows

        with Dev(folder, "--no-flower") as refused:
            assert refused.exit_code() == 1
            refused._reader.join()
            assert [line for line in refused.errors if line.startswith("outbox: ")] == [
                f"outbox: {folder} is in use by another `outbox dev`: stop it, or give --folder\n"
            ]
        second.send(signal.SIGKILL)
        assert second.exit_code() == -signal.SIGKILL
        second.await_nothing_left()


def test_a_part_that_is_killed_is_started_again_and_the_work_goes_on(tmp_path: Path) -> None:
    with Dev(tmp_path / "dev", "--no-flower") as dev:
        found = dev.await_running()
        environment = found["environment"]
        subscribe_to_bugs(environment)
        for name in ("mongod", "redis", "worker"):
            pid = next(part["pid"] for part in found["parts"] if part["name"] == name)
            psutil.Process(pid).kill()
        for name in ("mongod", "redis", "worker"):
            wait_until(lambda: f"{name} restarted\n" in dev.errors, timeout=60, what=f"{name} restarted")  # noqa: B023 - awaited here
        cli(environment, "ingest", "--verified", str(EXAMPLES), "--tenant", "t")
        wait_until(lambda: delivered(environment, 7), timeout=60, what="seven launches of bugs are delivered")
        dev.family = psutil.Process(dev.pid).children(recursive=True)
        dev.send(signal.SIGINT)
        assert dev.exit_code() == 0, dev.errors
        dev.await_nothing_left()


SQL_APP = """
import os
import psycopg
from celery import Celery
from outbox_core import install

psycopg.connect(os.environ["OUTBOX_POSTGRES_URL"]).close()  # As `create_all` does in many applications.
app = Celery("shop", backend="redis://127.0.0.1:1/0")
install(app, durable=["shop.*"])

@app.task
def double(number):
    return 2 * number
"""

SQL_CALL = """
import os, psycopg, shop
with psycopg.connect(os.environ["OUTBOX_POSTGRES_URL"]) as connection:
    result = shop.double.apply_async([2], session=connection)
assert result.get(30) == 4
"""


@pytest.mark.parametrize("broker", [["redis"], []], ids=["Redis", "no broker"])
def test_postgresql_relays_calls_and_keeps_its_data_after_a_kill(tmp_path: Path, broker: list[str]) -> None:
    """Only its owner can enter `tmp_path`, which matters under root."""
    (tmp_path / "shop.py").write_text(SQL_APP)
    options = ["--postgres", "--no-flower", "--app", "shop", *([] if broker else ["--no-broker"])]
    with Dev(tmp_path / "dev", *options, bots="", cwd=tmp_path) as first:
        found = first.await_running()
        assert [part["name"] for part in found["parts"]] == ["postgres", "mongod", *broker, "worker", "beat"]
        script = '. dev/env && "$0" -c "$1"'
        subprocess.run(
            ["/bin/sh", "-c", script, sys.executable, SQL_CALL], cwd=tmp_path, env=clean_environment(), check=True
        )
        with psycopg.connect(found["environment"]["OUTBOX_POSTGRES_URL"], autocommit=True) as connection:
            connection.execute("CREATE TABLE orders AS SELECT 17")
            port = connection.info.port
            first.send(signal.SIGKILL)
            first.await_nothing_left()
    assert "fast shutdown" in (tmp_path / "dev/postgres/postgres.log").read_text()

    with socket.create_server(("127.0.0.1", port)), Dev(tmp_path / "dev", *options, bots="", cwd=tmp_path) as second:
        with psycopg.connect(second.await_running()["environment"]["OUTBOX_POSTGRES_URL"]) as connection:
            assert connection.execute("TABLE orders").fetchall() == [(17,)]
        second.send(signal.SIGINT)
        assert second.exit_code() == 0, second.errors
        second.await_nothing_left()


BROKERLESS_APP = """
from celery import Celery
from outbox_core import install

app = Celery("shop", broker="outbox://", backend="outbox")
install(app)
"""


def test_an_app_without_a_broker_is_not_given_one(tmp_path: Path) -> None:
    """With a broker, calls of ordinary tasks would work in development and fail in production."""
    (tmp_path / "shop.py").write_text(BROKERLESS_APP)
    with Dev(tmp_path / "dev", "--no-flower", "--app", "shop", bots="", cwd=tmp_path) as dev:
        found = dev.await_running()
        dev.send(signal.SIGINT)
        assert dev.exit_code() == 0, dev.errors
    assert [part["name"] for part in found["parts"]] == ["mongod", "worker", "beat"]
    assert found["environment"]["CELERY_BROKER_URL"] == "outbox://"


SLEEPER = """
from pathlib import Path
from time import sleep
from outbox_core import bot

@bot("sleeper")
def sleeper(run, file):
    if not Path(file).exists():  # A later start may run it again, and must be able to stop.
        Path(file).touch()
        sleep(600)
"""


def test_a_second_signal_stops_at_once_and_the_next_start_waits_for_leftover_processes(tmp_path: Path) -> None:
    """The bots lie in the folder of the start: what it prints points another folder at them."""
    place, began = tmp_path / "app", tmp_path / "began"
    place.mkdir()
    (place / "slow_bots.py").write_text(SLEEPER)
    folder = place / "dev"
    with Dev(folder, "--no-flower", bots="slow_bots", cwd=place) as dev:
        environment = dev.await_running()["environment"]
        assert environment["PYTHONPATH"].split(os.pathsep)[0] == str(place)
        rule = ["--bot", "sleeper", "--type", "issues", "--var", f"file={began}"]
        cli(environment, "subscriptions", "add", "--tenant", "t", "r", *rule)
        cli(environment, "ingest", "--verified", str(EXAMPLES), "--tenant", "t")
        wait_until(began.exists, timeout=30, what="a bot is in hand")
        dev.send(signal.SIGTERM)
        waits = "waiting for running tasks; send Ctrl-C or SIGTERM again to stop immediately\n"
        wait_until(lambda: waits in dev.errors, timeout=20, what="it says what it waits for")
        dev.send(signal.SIGTERM)
        assert dev.exit_code() == 0, dev.errors
        dev.await_nothing_left()
        dev._reader.join()
        assert dev.errors[-2:] == [
            "stopping immediately: interrupted work runs again after the next start\n",
            f"stopped; data is kept in {folder}\n",
        ]

    with Dev(folder, "--no-flower", bots="slow_bots", cwd=place) as killed:
        worker = next(part["pid"] for part in killed.await_running()["parts"] if part["name"] == "worker")
        # It cannot end before the next start has looked.
        psutil.Process(worker).suspend()
        killed.send(signal.SIGKILL)
        killed.exit_code()
        with Dev(folder, "--no-flower", bots="slow_bots", cwd=place) as again:
            waits = "waiting for the processes of the previous `outbox dev` to exit …\n"
            wait_until(lambda: waits in again.errors, timeout=START_S, what="it waits for what is left")
            with contextlib.suppress(psutil.NoSuchProcess):
                psutil.Process(worker).resume()
            again.await_running()
            again.send(signal.SIGTERM)
            assert again.exit_code() == 0, again.errors
        killed.await_nothing_left()


def _names_in_flower(url: str) -> set[str]:
    asked = {"draw": "1", "start": "0", "length": "100", "search[value]": ""}
    order = {"order[0][column]": "0", "order[0][dir]": "asc", "columns[0][data]": "name"}
    return {task["name"] for task in httpx.get(url + "tasks/datatable", params=asked | order).json()["data"]}
