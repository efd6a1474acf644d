"""Run the examples of docs/reference/checks.md, and see that each gets the response of its check."""

import time
import warnings
from contextvars import ContextVar

import pytest
from celery import Task

from outbox_core import Batch, Match, StrictModeError, install, observer
from outbox_core.common.check_catalogue import Check, Response
from outbox_core.observers.observers import observers
from outbox_core.operations.health.doctor import Doctor
from outbox_core.settings import Settings
from outbox_core.tasks import results
from outbox_core.tasks.dependencies import dependencies
from tests.checks.conftest import make_shop  # noqa: F401 - a fixture
from tests.checks.named import services
from tests.manual.check_examples import EXAMPLES
from tests.tasks.sql.conftest import admin, connection, server  # noqa: F401 - fixtures

# ruff: noqa: F811 - the imported fixtures are parameters

pytestmark = pytest.mark.promise("T29")


OUTCOMES = {
    Response.NOT_LOADED: {"raised"},
    Response.CALL_RAISES: {"raised", "failed"},  # A task that makes the call fails with its error.
    Response.TASK_FAILS: {"failed"},
    Response.HELD: {"held"},
    Response.RAISES_IF_STRICT: {"reported"},
    Response.REPORTED: {"reported"},
}


def needing(what):
    return pytest.mark.parametrize("check_id", [name for name, one in EXAMPLES.items() if one.needs == what])


def mail(_order_id): ...


def ship(_order_id):
    raise ConnectionError


def doctors_text(app):
    doctor = Doctor(app.outbox, "worker", lambda _: [], code=dependencies(app))
    return dict(doctor.results())["checks"].text


def outcome_of_tasks(outbox):
    """Return the most severe outcome of the stored calls."""
    tasks = list(outbox.find_tasks())
    if any(task.state == "failed" for task in tasks):
        return "failed"
    return "held" if any(task.held_at for task in tasks) else "reported"


def assert_fails(check_id, app, run_tasks, caplog, **own_names):
    """Run an example with the names that the page's introduction describes, and then the tasks that it has called."""
    reports = []
    names = {one.__name__: one for one in (ContextVar, Task, Batch, Match, install, observer, time)}
    names |= {"__name__": "shop", "app": app, "outbox": app.outbox, "run_tasks": run_tasks, **own_names}
    names |= {"ship": ship, "refund": str, "save_page": str, "run_doctor": lambda: reports.append(doctors_text(app))}
    names["mail"] = app.task(mail, name="shop.mail", shared=False)
    task = app.task
    # Otherwise Celery would add the example's tasks to the apps of all later tests.
    app.task = lambda *function, **options: task(*function, **{**options, "shared": False, "lazy": False})
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            exec(EXAMPLES[check_id].code, names)  # noqa: S102 - the manual's example
        except StrictModeError as error:
            outcome, texts = "raised", [str(error)]
        else:
            run_tasks()
            outcome = outcome_of_tasks(app.outbox)
            texts = [caplog.text] if outcome == "failed" else [*reports, *(str(one.message) for one in caught)]
    (check,) = [one for one in Check if one.id == check_id]
    assert f"[{check_id}" in " ".join(texts)
    assert outcome in ({"failed"} if check is Check.UNDO_WITHOUT_STEP else OUTCOMES[check.response])  # As in any kit.


def test_each_check_has_an_example():
    assert EXAMPLES.keys() == {check.id for check in Check}


@needing("kit")
def test_an_example_fails_its_check_in_the_kit(make_shop, monkeypatch, caplog, check_id):
    shop = make_shop()
    names = {}
    if check_id == "result-omits-children":  # The calls and their limit are both reduced, to save time.
        monkeypatch.setattr(results, "_MAX_CHILDREN_BYTES", results._MAX_CHILDREN_BYTES // 10_000)
        names["range"] = lambda count: range(count // 10_000)
    assert_fails(check_id, shop.app, lambda: shop.kit.run_for("10m"), caplog, **names)


@needing("MongoDB")
def test_an_example_fails_its_check_on_mongodb(app_settings, monkeypatch, caplog, check_id):
    monkeypatch.setattr(observers, "_handlers", {})
    with services(app_settings) as start:
        shop = start()
        assert_fails(check_id, shop.app, shop.work, caplog, other_service=shop.web)


@needing("PostgreSQL")
def test_an_example_fails_its_check_on_postgresql(mongo_server, mongo_harness, server, connection, caplog, check_id):
    settings = Settings(mongo_url=mongo_server.url, mongo_db=mongo_harness.database.name, postgres_url=server.url)
    with services(settings) as start:
        shop = start()
        shop.outbox.require_postgres_schema()
        assert_fails(check_id, shop.app, shop.work, caplog, connection=connection)


@needing("deployment")
def test_an_example_that_needs_a_deployment_compiles(check_id):
    example = EXAMPLES[check_id]
    assert example.language != "python" or compile(example.code, check_id, "exec")
