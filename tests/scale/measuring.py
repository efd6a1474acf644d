"""Run a command, a page or a worker, and read from MongoDB's profiler how much it has examined."""

import shlex
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack, contextmanager
from functools import partial
from types import SimpleNamespace
from typing import NamedTuple
from unittest import mock

from click.testing import CliRunner
from pymongo.errors import CollectionInvalid, OperationFailure

from outbox_core.cli import outbox as commands
from outbox_core.common.scanning import showing_scans
from tests.flower.pages import TOKEN, form_of
from tests.waiting import wait_until

WORKER = "an idle worker"
_STDIN = '{"specversion": "1.0", "id": "ingested", "source": "shop", "type": "order.paid"}'
_TICKS = ("drain", "sweep", "repair", "prune")
_WORKER_CODE = """
from tests.scale.cases import IDLE_WORKER
from tests.scale.measuring import lowered
from tests.scale.shop import build
with lowered(IDLE_WORKER):
    build().worker_main(["worker", "--pool=threads", "--without-mingle", "--without-gossip"])
"""


class Reading(NamedTuple):
    status: int
    output: str
    by_query: Counter

    @property
    def examined(self):
        return self.by_query.total()


@contextmanager
def lowered(case):
    with ExitStack() as stack:
        for reason in case.reasons:
            for name, value in reason.constants.items():
                stack.enter_context(mock.patch(f"outbox_core.{name}", value))
        yield


def _create_profile(database):
    """A command of the previous case can end late, and create a small profile at any moment."""
    database.drop_collection("system.profile")
    try:
        database.create_collection("system.profile", capped=True, size=2**28)
    except CollectionInvalid:
        return False
    except OperationFailure as error:
        if error.details["codeName"] != "NamespaceExists":
            raise
        return False
    return True


def measure(case, app, flower, database):
    wait_until(partial(_create_profile, database))
    database.command("profile", 2)
    try:
        with lowered(case):
            status, output = _run(case.text, app, flower, database)
    finally:
        database.command("profile", 0)
    by_query = Counter()
    for operation in database["system.profile"].find({}, {"execStats": 0, "locks": 0}):
        examined = Counter({_shape(operation): operation.get("keysExamined", 0) + operation.get("docsExamined", 0)})
        # The number of a worker's polls depends on the machine, so each of its queries counts once.
        by_query = by_query | examined if case.text == WORKER else by_query + examined
    database.drop_collection("system.profile")
    return Reading(status, output, Counter({key: n for key, n in by_query.items() if "$changeStream" not in key}))


def _shape(operation):
    command = operation.get("originatingCommand") or operation["command"]
    stages = command.get("pipeline", [{}])
    fields = command.get("filter") or command.get("query") or command.get("q") or stages[0].get("$match", ())
    stage_names = "".join(name for stage in stages for name in stage)
    collection = operation["ns"].partition(".")[2]
    return f"{next(iter(command))} {collection} {command.get('hint', '')} {','.join(fields)} {stage_names}"


def _run(text, app, flower, database):
    method, _, path = text.partition(" ")
    if text == WORKER:
        return _run_worker(database)
    if method not in {"GET", "POST"}:
        result = CliRunner().invoke(commands, shlex.split(text), input=_STDIN, obj=SimpleNamespace(app=app))
        assert isinstance(result.exception, SystemExit | None), text
        return result.exit_code, result.output
    url = f"/outbox{path}"
    scanned = []
    # A page shows these lines only while it waits, which `test_slow_queries.py` checks.
    with mock.patch("outbox_core.flower.base.showing_scans", side_effect=lambda _: showing_scans(scanned.append)):
        form = {"_xsrf": TOKEN, **form_of(flower, url)} if method == "POST" else None
        response = flower.request(method, url, data=form, follow_redirects=True)
    if "It did not finish" in response.text:
        return 1, response.text
    return 0 if response.is_success else response.status_code, "\n".join([response.text, *scanned])


def _run_worker(database):
    """Wait until a real worker has started each periodic check, and then another sweep in the same thread."""

    def ticks():
        return {tick["_id"]: tick["next_at"] for tick in database["ticks"].find()}

    with subprocess.Popen([sys.executable, "-c", _WORKER_CODE], stdout=subprocess.DEVNULL) as worker:
        try:
            wait_until(lambda: all(name in " ".join(ticks()) for name in _TICKS), 60, "the worker's checks")
            first = ticks()["sweep"]
            wait_until(lambda: ticks()["sweep"] > first, 60, "another sweep")
        finally:
            worker.kill()
    # Later cases must not depend on whether the killed worker still counts as alive.
    database["workers"].update_many({}, [{"$set": {"seen_at": {"$subtract": ["$seen_at", 60_000]}}}])
    return 0, ""
