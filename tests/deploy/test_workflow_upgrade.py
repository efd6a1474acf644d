"""Workflows use step options, progress, `undo=` and `propagate=False` beside workers and commands of 0.7.0.

That release lacks the methods, so the tasks that call them are in a queue that only new workers consume.
"""

import os
import random
import shutil
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext
from itertools import count
from types import SimpleNamespace

import pytest

from outbox_core.dev import EmbeddedMongo
from outbox_core.settings import Settings
from tests.acceptance.stack import ROOT
from tests.deploy import workflow_application
from tests.deploy.test_upgrade import extract
from tests.tasks.sql.test_programs import WorkerDriver, Workers
from tests.tasks.steps.interpreter import FileLedger, signature_of
from tests.tasks.steps.oracle import violations
from tests.tasks.steps.programs import generate, nodes_of, with_retry_steps, with_step_options
from tests.tiers import seeds
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.promise("O08", "T31", "T32")]

RELEASE = "1bd8577"
CONCURRENT_PROGRAMS = 6
RUNS_PER_STAGE = 30


class Fleet(Workers):
    """A worker of 0.7.0 for the default queue, and a new one for the queue "new". Only the test shuts them down."""

    def __init__(self, site):
        self.site = site
        self.ledgers = []
        self.old = extract(site, RELEASE)
        shutil.rmtree(self.old["cwd"] / "tests")  # Both releases run today's interpreter.
        self.old["PYTHONPATH"] += f"{os.pathsep}{ROOT}"
        site.use(site.enter(EmbeddedMongo(site.folder / "mongo")).url)
        site.run("outbox", "schema")
        settings = Settings(mongo_url=site.env["OUTBOX_MONGO_URL"])
        app = workflow_application.create(site.env["OUTBOX_BROKER_URL"], site.folder, settings)
        site.enter(closing(app.outbox))
        self.shop = SimpleNamespace(app=app, folder=site.folder, database=site.database)
        self.all = [self.start("celery", **self.old), self.start("new")]

    def start(self, queue, **release):
        module = workflow_application.__name__
        return self.site.worker(f"-Q{queue}", app=module, OUTBOX_TEST_WORKFLOWS=str(self.site.folder), **release)

    def replace_one(self):
        pass

    def await_runs(self, *, is_0_7):
        """Wait until a release has run more tasks of the default queue."""

        def counted():
            return sum(ledger.count("run", is_0_7=is_0_7, queue="celery") for ledger in list(self.ledgers))

        wanted = counted() + RUNS_PER_STAGE
        wait_until(lambda: counted() >= wanted, 180)

    def old_command(self, action, task_id):
        self.site.run("outbox", "tasks", action, task_id, "--why=a test", "--yes", **self.old)


class DriverWithoutSql(WorkerDriver):
    def in_sql(self, **_options):
        return nullcontext()

    def is_settled(self):
        time.sleep(0.3)
        due = {"state": {"$in": ["pending", "claimed"]}, "not_before": {"$lt": self.in_an_hour()}}
        live = {"tenant_id": self.tenant, "$or": [due, {"state": "blocked"}]}
        effects = self.workers.shop.database["trigger_effects"]
        return not effects.find_one(live) and not effects.find_one(live)


def mixed_program(seed):
    """Leave most of the nodes that start no other to the default queue, so that 0.7.0 ends the calls of new workers."""
    program = with_retry_steps(generate(2 * seed))  # These have neither events nor limits.
    dice = random.Random(seed)  # noqa: S311 - no secret
    nodes = [*nodes_of(program["root"]), *nodes_of(program["after"])]
    new = [node for node in nodes if node is program["root"] or len(list(nodes_of(node))) > 1 or dice.random() < 0.25]
    for node in nodes:
        node["options"] = {"queue": "new" if node in new else "celery"}
    with_step_options(program, new)
    for node in new:  # A worker of 0.7.0 that stores a replacement does not copy the progress.
        node["has_progress"] = not node.get("replacement")
    return program


@pytest.mark.parametrize("part", seeds(quick=0, long=1, soak=5))
def test_programs_keep_the_rules_in_a_rolling_deploy(site, part):
    fleet = Fleet(site)
    numbers = count(15_000 + part * 1_000)
    is_over = threading.Event()
    found = {}

    def run_programs():
        while not is_over.is_set():
            program = mixed_program(next(numbers))
            found[program["seed"]] = violations(program, DriverWithoutSql(fleet, program, None).run(), exact=False)

    with ThreadPoolExecutor(CONCURRENT_PROGRAMS) as pool:
        senders = [pool.submit(run_programs) for _ in range(CONCURRENT_PROGRAMS)]
        try:
            fleet.await_runs(is_0_7=True)
            fleet.all.append(fleet.start("celery"))
            fleet.await_runs(is_0_7=True)
            fleet.all[0].stop()
            fleet.await_runs(is_0_7=False)
        finally:
            is_over.set()
    for sender in senders:
        sender.result()
    assert {seed: broken for seed, broken in found.items() if broken} == {}


def node(name, *operations, queue="celery"):
    plain = {"async": False, "retries": False, "ignores": False, "own_id": True, "has_progress": queue == "new"}
    return {"name": f"default-{name}", "operations": operations, "options": {"queue": queue}, **plain}


def step(name, fails, **more):
    return {"kind": "step", "name": name, "handling": "none", "fails": fails, **more}


def test_workers_and_commands_of_0_7_keep_what_new_workers_have_stored(site):
    fleet = Fleet(site)
    app = fleet.shop.app
    outbox = app.outbox
    ledger = FileLedger(site.folder / "default.ledger")
    undos = FileLedger(site.folder / "undos.ledger")

    def await_state(name, state):
        wait_until(lambda: outbox.progress(f"default-{name}").state == state, 60, f"{name} is {state}")

    for name, fails, countdown in (("succeeds", 0, 0), ("fails", 1, 0), ("unstarted", 0, 3600)):
        signature = signature_of(app, node(name, step(name, fails)))
        signature.apply_async(undo=app.tasks["give_back"].s(name), countdown=countdown)
    members = {"group": [node("good", step("good", 0)), node("bad", step("bad", 1))]}
    call = {"kind": "call", "name": "members", "handling": "none", "canvas": members, "propagate": False}
    signature_of(app, node("caller", call, step("own", 3, using={"max_retries": 1}), queue="new")).delay()

    fleet.old_command("cancel", "default-unstarted")
    await_state("succeeds", "succeeded")
    wait_until(lambda: undos.count("undone") == 2, 60, "the undos")
    await_state("caller", "failed")
    assert ledger.count("began", step="own") == 2
    assert outbox.progress("default-caller").value == "members"

    fleet.old_command("retry", "default-bad")
    await_state("bad", "succeeded")
    fleet.old_command("retry", "default-caller")
    await_state("caller", "succeeded")
    assert ledger.count("began", step="own") == 4
    seen = [entry["value"] for entry in ledger.read() if entry["kind"] == "saw" and entry["operation"] == "members"]
    assert seen == [["default-good", {"error": "ServiceError"}]] * 4
    assert sorted(entry["name"] for entry in undos.read()) == ["fails", "unstarted"]
    assert ledger.count("run", is_0_7=True) == 5

    assert outbox.progress("default-caller").value == "own"
    fleet.old_command("erase", "default-caller")
    assert outbox.progress("default-caller").value is None


def test_0_7_runs_a_call_with_pages_only_after_it_was_prepared(site):
    fleet = Fleet(site)
    app = fleet.shop.app
    ledger = FileLedger(site.folder / "long.ledger")
    effects = site.database["trigger_effects"]

    def await_state(task_id, state):
        wait_until(lambda: app.outbox.progress(task_id).state == state, 60, f"{task_id} is {state}")

    def is_paged(task_id):
        return "#has-pages:" in (effects.find_one({"event_id": task_id}).get("queue") or "")

    app.tasks["long"].apply_async(("beside",), task_id="beside", queue="new")
    await_state("beside", "suspended")
    assert not is_paged("beside")

    fleet.all[0].stop()
    newer = fleet.start("celery")
    app.tasks["long"].apply_async(("alone",), task_id="alone")
    await_state("alone", "suspended")
    assert is_paged("alone")

    for worker in (newer, fleet.all[1]):
        worker.stop()
    fleet.start("celery", **fleet.old)
    site.run("outbox", "tasks", "signal", "alone", "go", **fleet.old)
    app.tasks["give_back"].delay("later")
    wait_until(lambda: FileLedger(site.folder / "undos.ledger").count("undone"), 60, "a later call")
    assert (is_paged("alone"), effects.find_one({"event_id": "alone"})["claims"]) == (True, 1)
    assert "outbox tasks unpage" in " ".join(app.outbox.task("alone").reasons)

    site.run("outbox", "tasks", "unpage")
    await_state("alone", "succeeded")
    assert ledger.count("began", call="alone") == workflow_application.LONG_STEPS
