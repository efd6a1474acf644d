"""An error does not advise what the user has already done."""

from functools import wraps

import pytest
from celery import Task
from celery.app.trace import build_tracer

from outbox_core import InvalidInputError, install
from outbox_core.tasks.sql.once import use_for

pytestmark = pytest.mark.usefixtures("kit")


def test_a_transactional_task_is_not_told_to_be_transactional(app):
    task = app.task(name="book", transactional=True)(lambda: None)
    with pytest.raises(AttributeError, match="only while its body runs"):
        task.transaction  # noqa: B018
    with pytest.raises(AttributeError, match="declare it with transactional=True"):
        app.task(name="plain")(lambda: None).transaction  # noqa: B018


def test_a_task_that_returns_a_coroutine_is_told_to_await_it(app, kit):
    async def fetch():
        return 1

    @wraps(lambda: None)
    def wrapper():
        return fetch()

    app.task(name="fetch")(wrapper).delay()
    kit.run_to_the_end()
    kit.assert_dead("fetch", says="with `async def`")


def test_run_once_in_a_mongodb_transaction_is_not_told_to_pass_a_session(app, kit):
    outbox = install(app, durable=["*"])
    app.task(name="book", transactional=True)(lambda: outbox.run_once("book", int)).delay()
    kit.run_to_the_end()
    kit.assert_dead("book", says="is of another kind")


def test_run_once_in_an_ordinary_task_is_not_told_to_use_delay(app):
    task = app.task(name="book", base=Task)(lambda: use_for(app.outbox, "book", None, int, (), {}))
    traced = build_tracer("book", task, app=app)("id", (), {}, {"id": "id", "delivery_info": {}})
    assert "book runs from a broker message" in str(traced.info.retval)


def test_scheduling_an_unknown_task_advises_importing_it(app):
    with pytest.raises(InvalidInputError, match="is not imported; import it"):
        app.outbox.schedule_task("daily", app.signature("elsewhere"), every="1h")
