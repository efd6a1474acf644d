"""The shipped fixtures, in a pytest session of their own."""

import os
import subprocess
import sys

import pytest

from tests.acceptance.stack import ROOT

CONFTEST = """
import os
import threading

import pytest

pytest_plugins = ["celery.contrib.pytest", "outbox_core.pytest_plugin"]


@pytest.fixture(scope="session")
def outbox_mongo_url():
    before = set(threading.enumerate())
    yield os.environ["TEST_MONGO_URL"]
    for thread in set(threading.enumerate()) - before:
        thread.join(5)
    assert [thread.name for thread in set(threading.enumerate()) - before] == []


@pytest.fixture
def outbox_durable():
    return ["shop.*"]
"""

TESTS = """
import pytest
from celery import chord, shared_task


@shared_task(name="shop.add")
def add(numbers):
    return sum(numbers)


@pytest.mark.parametrize("number", [1, 2])
def test_each_test_has_its_own_outbox(celery_worker, celery_outbox, number):
    result = add.apply_async(([number, 1],), task_id=f"order-{number}")
    assert (result.duplicate, result.get(30, interval=0.02)) == (False, number + 1)
    assert add.apply_async(([],), task_id="same", countdown=3600).duplicate is False
    assert chord([add.s([1]), add.s([2])], add.s()).delay().get(30, interval=0.02) == 3
"""


SQL_TESTS = """
import psycopg
import pytest
from celery import Celery, shared_task

from outbox_core import install
from outbox_core.testing import OutboxTest

app = Celery("shop", broker="memory://", set_as_current=False)
install(app, durable=["shop.*"])


@shared_task(name="shop.double")
def double(number):
    return 2 * number


@pytest.fixture
def kit():
    with OutboxTest(app=app) as kit:
        yield kit


def commit_a_call(task, url):
    with psycopg.connect(url) as connection:
        connection.execute("CREATE TABLE orders ()")
        assert connection.execute("SELECT lower(%s)", ["\\u00c4"]).fetchone() == ("\\u00e4",)
        return task.apply_async([2], session=connection)


def test_a_kit_that_is_entered_first(kit, outbox_postgres_url):
    result = commit_a_call(app.tasks["shop.double"], outbox_postgres_url)
    kit.drain_and_run_all()
    assert result.get() == 4


def test_a_worker(celery_worker, outbox_postgres_url):
    assert commit_a_call(double, outbox_postgres_url).get(30, interval=0.02) == 4
"""


NO_BROKER = """
@pytest.fixture(scope="session")
def celery_config():
    return {"broker_url": "outbox://", "result_backend": "outbox"}
"""


SESSION_TESTS = """
from contextlib import closing
from secrets import token_hex

import pytest
from celery import shared_task

from outbox_core import install
from outbox_core.settings import Settings


@shared_task(name="shop.double")
def double(number):
    return 2 * number


@pytest.fixture(scope="session")
def installed(celery_session_app, outbox_mongo_url):
    settings = Settings(mongo_url=outbox_mongo_url, mongo_db=f"test_{token_hex(8)}")
    with closing(install(celery_session_app, settings, durable=["shop.*"])):
        yield


@pytest.mark.parametrize("number", [1, 2])
def test_the_sessions_worker(installed, celery_session_worker, number):
    assert double.delay(number).get(30, interval=0.02) == 2 * number
"""


@pytest.mark.long
@pytest.mark.parametrize(
    "tests",
    [TESTS, SQL_TESTS, TESTS + NO_BROKER, SESSION_TESTS + NO_BROKER],
    ids=["MongoDB", "PostgreSQL", "no broker", "session without a broker"],
)
def test_the_fixtures_run_durable_tasks_isolate_tests_and_leave_no_thread(tmp_path, mongo_server, tests):
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "test_shop.py").write_text(tests)
    variables = {"PYTHONPATH": str(ROOT), "TEST_MONGO_URL": mongo_server.url, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-q"]
    done = subprocess.run(
        command, cwd=tmp_path, env=os.environ | variables, capture_output=True, text=True, check=False
    )
    assert (done.returncode, "2 passed" in done.stdout) == (0, True), done.stdout
