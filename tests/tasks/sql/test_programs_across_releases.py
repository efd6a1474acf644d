"""Generated programs keep the rules for workflows while this release replaces the last one, and is then rolled back."""

import os
import shutil
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from itertools import count, pairwise

import pytest

from tests.acceptance.last_release import extract_release
from tests.acceptance.stack import ROOT
from tests.tasks.sql.workers import WorkerDriver, Workers
from tests.tiers import seeds
from tests.waiting import wait_until
from tests.workflows.interpreter import register_with_files
from tests.workflows.oracle import violations
from tests.workflows.programs import generate, with_retry_steps

pytestmark = [pytest.mark.long, pytest.mark.promise("O08", "T16", "T17")]

CONCURRENT_PROGRAMS = 6
RUNS_PER_STAGE = 40
MODULE = """
from functools import partialmethod
from celery import Celery
from outbox_core import DurableTask, install
from tests.workflows.interpreter import Run, register_with_files

Run.note = partialmethod(Run.note, release={name!r})
app = Celery("shop", broker={broker!r}, backend={broker!r}, task_cls=DurableTask)
install(app, allow=["handled-step-retried"])
register_with_files(app, {folder!r})
"""
"""The application. With `allow`, the driver may retry any failed task."""


class Fleet(Workers):
    """Workers of either release. Only the deploy shuts them down, but a program may still kill a pool process."""

    def __init__(self, shop):
        self.shop = shop
        self.all = []
        self.ledgers = []
        old_code = extract_release(shop.folder)
        shutil.rmtree(old_code / "tests")  # Both releases run today's interpreter.
        self.old = self.prepare("old", code=old_code)
        self.new = self.prepare("new", code=ROOT)

    def prepare(self, name, code):
        """Return the arguments that make a command run a release of the application."""
        folder = self.shop.folder / name
        folder.mkdir()
        module = MODULE.format(name=name, broker=self.shop.redis.url, folder=str(self.shop.folder))
        (folder / "tasks.py").write_text(module)
        return {"cwd": folder, "PYTHONPATH": f"{code}{os.pathsep}{ROOT}"}

    def start(self, release):
        words = ["-A", "tasks", "worker", "-lINFO", "-c2", "--without-mingle", f"-nworker{len(self.all)}"]
        self.all.append(self.shop.start([sys.executable, "-m", "celery", *words], " ready.", **release))
        return self.all[-1]

    def replace_one(self):
        pass

    def runs(self):
        return [entry for ledger in list(self.ledgers) for entry in ledger.read() if entry["kind"] == "run"]

    def await_runs(self, release):
        def counted():
            return sum(run["release"] == release["cwd"].name for run in self.runs())

        wanted = counted() + RUNS_PER_STAGE
        wait_until(lambda: counted() >= wanted, 120)

    def roll(self, worker, release):
        """Run a new worker beside the present one, and then alone. Return it."""
        successor = self.start(release)
        self.await_runs(release)
        worker.stop()
        self.await_runs(release)
        return successor

    def moves(self):
        """Return the directions in which tasks have moved between the releases."""
        runs = sorted(self.runs(), key=lambda run: run["node"])
        return {(one["release"], later["release"]) for one, later in pairwise(runs) if one["node"] == later["node"]}


@pytest.mark.parametrize("part", seeds(quick=0, long=1, soak=5))
def test_programs_keep_the_rules_in_a_rolling_deploy_and_its_rollback(deploy, server, part):
    shop = deploy()
    shop.app.outbox.require_postgres_schema()
    register_with_files(shop.app, shop.folder)
    fleet = Fleet(shop)
    numbers = count(20_000 + part * 1_000)
    is_over = threading.Event()
    found = {}

    def run_programs():
        while not is_over.is_set():
            program = with_retry_steps(generate(next(numbers)))
            found[program["seed"]] = violations(program, WorkerDriver(fleet, program, server.url).run(), exact=False)

    worker = fleet.start(fleet.old)
    with ThreadPoolExecutor(CONCURRENT_PROGRAMS) as pool:
        senders = [pool.submit(run_programs) for _ in range(CONCURRENT_PROGRAMS)]
        try:
            worker = fleet.roll(worker, fleet.new)
            fleet.roll(worker, fleet.old)
        finally:
            is_over.set()
    for sender in senders:
        sender.result()
    assert {seed: broken for seed, broken in found.items() if broken} == {}
    assert fleet.moves() >= {("old", "new"), ("new", "old")}
