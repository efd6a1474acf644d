"""Common fixtures. Each pytest-xdist worker has one MongoDB server; each test gets an empty database."""

from __future__ import annotations

import gc
import os
import shutil
import uuid
from contextlib import closing
from datetime import timedelta
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING
from unittest import mock

import pytest
from hypothesis import HealthCheck, settings
from pymongo import MongoClient
from pymongo.monitoring import CommandListener

from outbox_core import Outbox
from outbox_core.common import redaction as secrecy
from outbox_core.common.limits import Limits
from outbox_core.dev import EmbeddedMongo, EmbeddedRedis, EmbeddedServerError
from outbox_core.dev.programs import MONGODB_BUILDS, cached_package
from outbox_core.engine.mongo.client import database_of
from outbox_core.settings import Settings
from outbox_core.tasks.sending import uncommitted
from tests.cluster.replica_set import ReplicaSet
from tests.harness.on_mongo import (
    MongoDatabases,
    MongoHarness,
    acknowledge_before_the_journal,
    mongo_databases,
)
from tests.harness.prepared import PreparedDatabases
from tests.harness.twin import TwinHarness
from tests.tiers import SOAK, needs_server

if TYPE_CHECKING:
    from collections.abc import Iterator

    from pymongo.database import Database

    from tests.harness.base import Harness

# Without this, pytest shows the values of a failed assertion only in test files and conftest.py.
pytest.register_assert_rewrite(
    "tests.cli.commands",
    "tests.cli.scraping",
    "tests.engine.settle.worker",
    "tests.engine.workflows.store.operating",
    "tests.flower.kit_browser",
    "tests.flower.pages",
    "tests.flower.workers_browser",
    "tests.harness.lifecycle",
    "tests.simulation.disturbing",
    "tests.simulation.round_trips",
    "tests.observers.store.consumers_contract",
    "tests.observers.store.dead_letters_contract",
    "tests.observers.store.due_consumers_contract",
    "tests.observers.store.lifecycle_stream_contract",
    "tests.stores.profiling",
    "tests.tasks.sending.broker_faults",
    "tests.tasks.sql.erasing",
    "tests.tasks.sql.site",
    "tests.tasks.tagging",
    "tests.worker.silent_broker",
)

# The duration of an example depends on the machine's load, so it is not checked.
settings.register_profile(
    "tests", deadline=None, suppress_health_check=[HealthCheck.too_slow], derandomize=not SOAK, database=None
)
settings.load_profile("tests")

# The shell's own deployment must not reach the tests.
for variable in list(os.environ):
    if variable.startswith(("OUTBOX_", "CELERY_", "OTEL_")) and not variable.startswith(
        ("OUTBOX_TEST_", "OUTBOX_DEV_")
    ):
        del os.environ[variable]


@pytest.hookimpl(tryfirst=True)
def pytest_sessionstart():
    """Put the MongoDB series that OUTBOX_TEST_MONGODB selects first on PATH, for subprocesses too."""
    if series := os.environ.get("OUTBOX_TEST_MONGODB"):
        if series not in MONGODB_BUILDS:
            raise pytest.UsageError(f"OUTBOX_TEST_MONGODB is {series!r}; use one of {', '.join(MONGODB_BUILDS)}")
        try:
            programs = cached_package("mongodb", MONGODB_BUILDS[series])
        except EmbeddedServerError as error:
            raise pytest.UsageError(f"OUTBOX_TEST_MONGODB is {series!r}, but {error}") from None
        os.environ["PATH"] = f"{programs}{os.pathsep}{os.environ['PATH']}"


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Keep the garbage collector from scanning thousands of collected tests again and again, and run it less often."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(20_000)
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    """Escape lone surrogates in captured logs, which pytest-xdist cannot transmit."""
    report = yield
    report.sections = [(name, text.encode("utf-8", "backslashreplace").decode()) for name, text in report.sections]
    return report


def pytest_terminal_summary(terminalreporter):
    """Print what the crash matrix covered. It is imported only if it ran, so that no other test depends on it."""
    passed = terminalreporter.getreports("passed")
    if any(name == "crash-matrix" for report in passed for name, _ in getattr(report, "user_properties", ())):
        import_module("tests.simulation.crash.summary").pytest_terminal_summary(terminalreporter)


def pytest_report_header():
    return f"mongod: {shutil.which('mongod') or 'the default build'}"


@pytest.fixture(autouse=True)
def _restore_process_state():
    """Undo a test's changes to the environment, the set of redacted secrets and the thread's uncommitted calls."""
    environment = dict(os.environ)
    with mock.patch.dict(vars(secrecy._known)):
        yield
    uncommitted._calls.checks.clear()
    for name in os.environ.keys() - environment.keys():
        del os.environ[name]
    os.environ.update(environment.items() - os.environ.items())


@pytest.fixture(scope="session", autouse=True)
def _end_idle_result_threads():
    """The check for leaked threads would otherwise wait for this one after each test that awaits a result."""
    with mock.patch("outbox_core.tasks.result_polling._IDLE_S", 0.05):
        yield


@pytest.fixture(scope="session")
def mongo_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EmbeddedMongo]:
    """A replica set of one, in which failCommand may place faults, and what is past its time leaves within seconds."""
    # No test kills this server, so it can live in memory, where a busy disk cannot stall it.
    memory = Path("/dev/shm")  # noqa: S108 - only the parent of a private temporary folder
    roomy = os.access(memory, os.W_OK) and shutil.disk_usage(memory).free > 4 * 2**30
    with (
        TemporaryDirectory(prefix="outbox-tests-", dir=memory if roomy else tmp_path_factory.getbasetemp()) as folder,
        EmbeddedMongo(Path(folder), extra_parameters={"enableTestCommands": "1", "ttlMonitorSleepSecs": "1"}) as server,
    ):
        acknowledge_before_the_journal(server.url)
        yield server


@pytest.fixture
def redis_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EmbeddedRedis]:
    """A broker of the test's own."""
    with EmbeddedRedis(tmp_path_factory.mktemp("redis")) as server:
        yield server


@pytest.fixture(scope="module")
def three_members(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ReplicaSet]:
    """A replica set of three real servers; take `replica_set`, which is well at the start of each test."""
    with ReplicaSet(tmp_path_factory.mktemp("three")) as members:
        yield members


@pytest.fixture
def replica_set(three_members: ReplicaSet) -> ReplicaSet:
    """Three members that run, and hold the same: the test may disturb them."""
    three_members.heal()
    return three_members


@pytest.fixture
def database_name() -> str:
    """A database of the test's own."""
    return f"test_{uuid.uuid4().hex}"


@pytest.fixture(scope="session")
def harness_databases(mongo_server: EmbeddedMongo) -> Iterator[MongoDatabases]:
    """The database that the harness empties for each test: its schema costs a second, once."""
    yield from mongo_databases(mongo_server.url, f"harness_{uuid.uuid4().hex}")


@pytest.fixture(scope="session")
def prepared_databases(mongo_server: EmbeddedMongo) -> Iterator[PreparedDatabases]:
    """The databases that `deploy` reuses."""
    with closing(PreparedDatabases(mongo_server.url)) as databases:
        yield databases


@pytest.fixture
def twin() -> TwinHarness:
    """The in-memory twin alone."""
    return TwinHarness()


@pytest.fixture
def mongo_harness(harness_databases: MongoDatabases) -> MongoHarness:
    """The MongoDB store. The process clock is frozen, so a slow machine cannot end a slice early."""
    harness = MongoHarness(harness_databases.empty())
    harness.local_clock.freeze()
    return harness


@pytest.fixture
def app_settings(request):
    """A test that runs in the test kit gets no server.

    The kit's clock stands still. On MongoDB, long intervals have the same effect: the machine's speed does not decide
    which tasks a slice runs, or which outcomes it writes together.
    """
    if not needs_server(request.node):
        return Settings(mongo_url="mongodb://127.0.0.1:1", hints=False)
    database = request.getfixturevalue("mongo_harness").database
    url = request.getfixturevalue("mongo_server").url
    longest_slice = timedelta(seconds=9)  # Under a third of the default lease.
    limits = Limits(slice_time=longest_slice, settle_interval=longest_slice)
    return Settings(mongo_url=url, mongo_db=database.name, hints=False, limits=limits)


@pytest.fixture
def counting_harness(mongo_harness, mongo_server):
    """A harness that counts its own commands in `sent`. The server's counters include its background work."""
    listener = mock.Mock(CommandListener)
    with MongoClient(mongo_server.url, event_listeners=[listener]) as client:
        harness = MongoHarness(database_of(client, mongo_harness.database.name))
        harness.local_clock.freeze()
        harness.sent = lambda: listener.started.call_count
        yield harness


@pytest.fixture(params=["memory", "mongo"])
def harness(request: pytest.FixtureRequest) -> Harness:
    """Each store in turn: what holds on the one must hold on the other."""
    chosen: Harness = request.getfixturevalue("twin" if request.param == "memory" else "mongo_harness")
    return chosen


@pytest.fixture(scope="session")
def named_databases(mongo_server: EmbeddedMongo) -> Iterator[MongoDatabases]:
    """Not the harness's: what a command's last thread still writes must not reach a test that counts."""
    yield from mongo_databases(mongo_server.url, f"named_{uuid.uuid4().hex}")


@pytest.fixture
def named_database(
    named_databases: MongoDatabases, mongo_server: EmbeddedMongo, monkeypatch: pytest.MonkeyPatch
) -> Database:
    """An empty database with its schema, that the environment names."""
    database = named_databases.empty()
    monkeypatch.setenv("OUTBOX_MONGO_URL", mongo_server.url)
    monkeypatch.setenv("OUTBOX_MONGO_DB", database.name)
    return database


@pytest.fixture
def named_outbox(named_database: Database) -> Iterator[Outbox]:
    """An outbox of the environment, on an empty database."""
    del named_database
    opened = Outbox.from_settings()
    yield opened
    opened.close()


@pytest.fixture
def own_limits(monkeypatch):
    """Let the test define a `Limit` whose name other tests use too."""
    monkeypatch.setattr("outbox_core.engine.limits.quotas._defined", {})
