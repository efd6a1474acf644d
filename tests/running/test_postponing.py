"""RetryLater is not a failure, until a task has raised it for too long without finishing a step."""

import pytest
from celery.exceptions import Reject

from outbox_core import Batch, RetryLater

pytestmark = pytest.mark.promise("E33")

HOURS = 3_600


@pytest.mark.long_variants
@pytest.mark.parametrize("batch", [None, Batch(wait=0)])
@pytest.mark.parametrize("place", ["body", "before_start"])
@pytest.mark.parametrize("refusals", [2, 100])
def test_postponing_uses_no_retry_and_its_end_is_reported_as_any_failure(app, kit, batch, place, refusals):
    retries, reports = [], []

    def ask(task, *_):
        retries.append(task.request.retries)
        if len(retries) <= refusals:
            raise RetryLater(10 * HOURS)

    handlers = {"on_failure": lambda *_: reports.append("on_failure"), **({place: ask} if place != "body" else {})}
    define = app.task(name="ask", bind=True, batch=batch, autoretry_for=(Exception,), **handlers)
    link = app.task(name="link")(lambda _task_id: reports.append("link"))
    result = define(ask if place == "body" else lambda *_: None).apply_async(link_error=link.s())
    kit.run_to_the_end()
    if refusals == 2:
        assert (result.state, retries, reports) == ("SUCCESS", [0] * 3, [])
    else:
        assert (result.state, retries, reports) == ("FAILURE", [0] * 4, ["on_failure", "link"])
        kit.assert_dead("ask", says="asked to be retried later for more than")


def test_the_end_of_requeuing_is_reported(app, kit):
    @app.task(name="ask")
    def ask():
        raise Reject("busy", requeue=True)

    result = ask.delay()
    kit.drain_and_run_all()
    kit.advance("25h")
    kit.drain_and_run_all()
    assert result.state == "FAILURE"


def test_a_finished_step_renews_the_time_allowed_for_postponing(app, kit):
    refused = []

    def fetch(page):
        if refused.count(page) < 2:
            refused.append(page)
            raise RetryLater(12 * HOURS)
        return page

    task = app.task(name="pages", bind=True)(lambda self: [self.step.run("page", fetch, page) for page in range(3)])
    result = task.delay()
    kit.run_for("4d")
    assert result.get() == [0, 1, 2]
