"""A worker or beat in which the outbox cannot start says why, and exits with an error."""

import re
import socket
import sys

import pytest

from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.promise("O06")]

FAIL = """
import billiard, threading
from outbox_core.worker.celery.install import Installation

def fail(*_args, **_options):
    raise OSError("the disk is on fire")
"""
IN_POOL_PROCESS = (
    "app.outbox_installation.after_loading = lambda: billiard.current_process().name == 'MainProcess' or fail()"
)
IN_THREADS = """
start = threading.Thread.start
threading.Thread.start = lambda self: fail() if self.name == "outbox: renewing leases" else start(self)
"""
IN_STEP = "import outbox_core.worker.celery.feeder as feeder\nfeeder.PoolFeeder.start = fail"
IN_BEAT = "import outbox_core.worker.celery.beat_entries as sending\nsending.BeatSending.start = fail"
WORKER = ("worker", "-lINFO", "-c2", "--without-mingle")


def run(shop, code, *words):
    with (shop.folder / "tasks.py").open("a") as module:
        module.write(f"{FAIL}\n{code}\n")
    argv = [sys.executable, "-m", "celery", "-A", "tasks", *words]
    process = shop.supervisor.spawn(
        "celery", argv, log=shop.folder / "celery.log", cwd=shop.folder, env=shop.environment
    )
    wait_until(lambda: process.poll() is not None, 90)
    return process.poll(), process.log.read_text()


@pytest.mark.parametrize(
    ("code", "words"),
    [
        pytest.param("Installation._consume_ticks = fail", WORKER, id="worker_init"),
        pytest.param(IN_POOL_PROCESS, WORKER, id="worker_process_init"),
        pytest.param(IN_STEP, WORKER, id="bootstep"),
        pytest.param(f"{IN_STEP}\napp.conf.broker_url = 'redis://127.0.0.1:PORT'", WORKER, id="bootstep, no broker"),
        pytest.param("import outbox_core.worker.celery.step as step\nstep.extend_panel = fail", WORKER, id="prepare"),
        pytest.param(IN_THREADS, WORKER, id="threads"),
        pytest.param(IN_THREADS, (*WORKER, "--pool=gevent"), id="threads under gevent"),
        pytest.param(f"{IN_THREADS}\napp.conf.broker_url = 'redis://127.0.0.1:PORT'", WORKER, id="threads, no broker"),
        pytest.param(IN_BEAT, ("beat",), id="beat_init"),
        pytest.param(IN_BEAT, (*WORKER, "--beat"), id="beat_init in a worker"),
    ],
)
def test_an_error_at_the_start_is_reported_and_ends_the_program(deploy, code, words):
    with socket.socket() as closed:  # It is bound, so no other server can have the port.
        closed.bind(("127.0.0.1", 0))
        status, log = run(deploy(), code.replace("PORT", str(closed.getsockname()[1])), *words)
    assert status == 1, log
    assert "outbox: cannot start, because of OSError: the disk is on fire" in log
    assert "in fail" in log


def test_an_error_in_a_spawned_pool_process_ends_the_worker(deploy):
    shop = deploy()
    shop.spawn_pool_processes()
    status, log = run(shop, IN_POOL_PROCESS, *WORKER)
    assert (status, "the disk is on fire" in log) == (1, True), log


@pytest.mark.parametrize(
    ("code", "words", "library"),
    [
        ("import pymongo, sys\ndel pymongo._csot\nsys.modules['pymongo._csot'] = None", WORKER, "pymongo"),
        (
            "import pymongo, sys\ndel pymongo._csot\nsys.modules['pymongo._csot'] = None",
            ("outbox", "doctor"),
            "pymongo",
        ),
        ("import pymongo\ndel pymongo.MongoClient._retryable_write", ("beat",), "pymongo"),
        ("import kombu.transport.redis as redis\ndel redis.Channel._put_fanout", WORKER, "kombu"),
    ],
)
def test_a_missing_private_name_is_reported_with_the_tested_versions(deploy, code, words, library):
    status, log = run(deploy(), code, *words)
    assert status == 2, log
    assert re.search(rf"outbox: {library} [\d.]+ lacks {library}\..*tested with: {library} [\d.]+ to [\d.]+", log), log
    assert "outbox ready" not in log


UNUSED_LIBRARIES = """
import amqp.channel, asyncpg.connection, django.db.backends.base.base, sqlalchemy.orm.session, tornado.template
del amqp.channel.Channel.basic_qos, asyncpg.connection.Connection._addr, sqlalchemy.orm.session._sessions
del django.db.backends.base.base.BaseDatabaseWrapper.run_and_clear_commit_hooks
del tornado.template.BaseLoader._create_template, tornado.template.Loader._create_template
"""


def test_a_worker_starts_beside_libraries_that_only_the_application_uses(deploy):
    shop = deploy()
    with (shop.folder / "tasks.py").open("a") as module:
        module.write(UNUSED_LIBRARIES)
    log = shop.worker().log.read_text()
    assert ("outbox ready" in log, " lacks " in log) == (True, False), log


def test_an_operator_can_start_a_worker_although_a_name_is_missing(deploy):
    shop = deploy()
    with (shop.folder / "tasks.py").open("a") as module:
        module.write("\nimport celery.result\ndel celery.result.AsyncResult._maybe_set_cache\n")
    log = shop.worker(OUTBOX_LIBRARY_CHECK="warn").log.read_text()
    assert ("outbox ready" in log, "lacks celery.result.AsyncResult._maybe_set_cache" in log) == (True, True), log


def test_doctor_reports_a_private_name_whose_absence_raises_no_error(deploy):
    status, log = run(
        deploy(), "import celery.result\ndel celery.result.AsyncResult._maybe_set_cache", "outbox", "doctor"
    )
    assert status == 1, log
    assert re.search(r"error +libraries: celery [\d.]+ lacks .*_maybe_set_cache.*\n +fix: .*celery 5.5.3 to", log), log
