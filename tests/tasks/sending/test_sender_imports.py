"""A process that only defines and sends tasks loads little. A worker loads the rest when it starts."""

import os
import subprocess
import sys

import pytest

from tests.acceptance.stack import ROOT

SENDER = """
import sys
from celery import Celery
from outbox_core import DurableTask, install
app = Celery("shop")
install(app)
@app.task(base=DurableTask)
def nothing(): pass
app.finalize()
"""
IN_TRANSACTION = """
import os, pymongo
with pymongo.MongoClient(os.environ["OUTBOX_MONGO_URL"]) as client, client.start_session() as session:
    session.with_transaction(lambda _: nothing.apply_async(session=session))
"""
FROM_THREADS = """
import threading
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
calls = [
    nothing.delay,
    lambda: nothing.apply_async(unique_key=threading.current_thread().name),
    lambda: app.outbox.publish("placed", {}),
    lambda: app.outbox.store.part(import_module("outbox_core.tasks.store.results").MongoResults).tasks(["unknown"]),
    lambda: app.outbox.store.group(["acme", "globex"]).pauses(),
    app.outbox.activity,
] * 3
barrier = threading.Barrier(len(calls))
def with_the_others(call):
    barrier.wait()
    call()
with ThreadPoolExecutor(len(calls)) as pool:
    list(pool.map(with_the_others, calls))
"""
FORK_DURING_FIRST_USE = """
import os, signal, threading, time
nothing.delay()
is_importing = threading.Event()
def delay_import(event, args):
    if event == "exec" and args[0].co_filename.endswith("metrics/store/metrics.py"):
        is_importing.set()
        time.sleep(0.5)
sys.addaudithook(delay_import)
threading.Thread(target=app.outbox.activity).start()
assert is_importing.wait(60)
if (pid := os.fork()) == 0:
    signal.alarm(30)
    app.outbox.activity()
    os._exit(0)
assert os.waitpid(pid, 0)[1] == 0
"""
WITH_A_FAKE_DATETIME = """
import datetime, sys
sys.modules.update(dict.fromkeys(("django", "psycopg", "sqlalchemy", "opentelemetry", "flower")))  # They are extras.
from outbox_core.engine.store.store import import_all_parts
datetime.datetime = type("FakeDatetime", (datetime.datetime,), {})  # As freezegun does.
import_all_parts()
from outbox_core.engine.workflows.store import pages
from outbox_core.engine.workflows.store import steps_codec
from outbox_core.sources import github_payloads
pages._adapter(), steps_codec._adapter()
"""
LIST_MODULES = """
import sys
@app.task(name="modules")
def modules():
    return list(sys.modules)
"""
UNUSED = (
    "cronsim",
    "cloudevents",
    "httpx",
    "rich",
    "structlog",
    "flower",
    "celery.app.control",
    "celery.worker.components",
    "outbox_core.engine.model.dead_letters",
    "outbox_core.boards.model",
    "outbox_core.cli",
    "outbox_core.common.libraries",
    "outbox_core.common.private_names",
    "outbox_core.engine.dispatch",
    "outbox_core.subscriptions.drain",
    "outbox_core.events.subscriptions",
    "outbox_core.observers.consumers",
    "outbox_core.operations.explain",
    "outbox_core.operations.limits.reading",
    "outbox_core.sources",
    "outbox_core.events.store.codec",
    "outbox_core.tasks.store.effects",
    "outbox_core.schema.steps",
    "outbox_core.postgres",
    "outbox_core.running.attempt",
    "outbox_core.running.handler",
    "outbox_core.telemetry.metrics",
    "outbox_core.worker.celery.runs",
)
UNUSED_UNTIL_A_CALL = (
    "pymongo",
    "bson",
    "outbox_core.engine.model.workers",
    "outbox_core.engine.store.store",
    "outbox_core.engine.telemetry.task_runs",
)


def modules_after(code, **variables):
    """Run a sender in a new process, and return the modules that it has loaded."""
    program = f"{SENDER}{code}\nprint(*sys.modules)"
    environment = os.environ | variables
    return subprocess.check_output([sys.executable, "-c", program], env=environment, text=True).split()


@pytest.fixture
def variables(mongo_server, mongo_harness):
    return {"OUTBOX_MONGO_URL": mongo_server.url, "OUTBOX_MONGO_DB": mongo_harness.database.name}


def test_creating_an_app_loads_no_store_worker_or_operator_tool():
    loaded = modules_after("")
    assert "outbox_core.tasks.task" in loaded
    assert [name for name in loaded if name.startswith(UNUSED + UNUSED_UNTIL_A_CALL)] == []


@pytest.mark.quick
@pytest.mark.parametrize("call", ["nothing.delay()", IN_TRANSACTION], ids=["at once", "in a transaction"])
def test_sending_a_task_loads_no_store_of_a_feature_and_nothing_that_runs_tasks(variables, mongo_harness, call):
    loaded = modules_after(call, **variables)
    assert mongo_harness.database["trigger_effects"].count_documents({}) == 1
    assert [name for name in loaded if name.startswith(UNUSED)] == []


def test_many_threads_can_be_the_first_to_use_the_stores(variables, mongo_harness):
    modules_after(FROM_THREADS, **variables)
    assert mongo_harness.database["trigger_effects"].count_documents({}) == 6


def test_a_process_can_fork_while_another_thread_is_the_first_to_use_a_store(variables):
    assert "outbox_core.operations.metrics.store.metrics" in modules_after(FORK_DURING_FIRST_USE, **variables)


def test_the_stores_can_be_loaded_while_a_test_has_frozen_the_time():
    assert "outbox_core.events.store.codec" in modules_after(WITH_A_FAKE_DATETIME)


@pytest.mark.parametrize("is_spawned", [False, True], ids=["forked", "spawned"])
def test_a_pool_process_has_loaded_the_whole_store_and_the_code_that_runs_work(deploy, is_spawned):
    shop = deploy()
    shop.fresh = True
    with (shop.folder / "tasks.py").open("a") as module:
        module.write(LIST_MODULES)
    if is_spawned:
        shop.spawn_pool_processes()
    shop.worker()
    loaded = shop.app.send_task("modules").get(60)
    files = (path.relative_to(ROOT) for path in (ROOT / "outbox_core").glob("**/store/[a-z]*.py"))
    expected = {".".join(path.with_suffix("").parts) for path in files if not {"sql", "postgres.py"} & {*path.parts}}
    expected |= {"outbox_core.running.handler", "outbox_core.running.kind", "outbox_core.subscriptions.kind"}
    assert expected - set(loaded) == set()
