"""How long finished and failed tasks are kept."""

from datetime import timedelta

import pytest
from celery import chord

from outbox_core import ConfigurationError, DurableTask, Match
from outbox_core.settings import parse_settings

pytestmark = pytest.mark.promise("T25")


def define(app, name, function=lambda *_: None, **options):
    return app.task(name=name, **{"keep_for": "1h", **options})(function)


def test_only_a_task_with_a_shorter_retention_expires_before_the_week(app, later):
    define(app, "brief").delay()
    define(app, "atomic", transactional=True).delay()
    define(app, "usual", keep_for=None).delay()
    for name, keep in {"cancelled": "2h", "cancelled_usual": None}.items():
        result = define(app, name, keep_for=keep).apply_async(countdown=60)
        app.outbox.find_tasks(result.id).change("cancel", by="ada", why="test")
    assert len(later("55m")) == 5
    assert later("10m").keys() == {"usual", "cancelled", "cancelled_usual"}
    assert later("6d").keys() == {"usual", "cancelled_usual"}


@pytest.mark.parametrize("canvas", ["chain", "chord"])
def test_what_an_unfinished_workflow_needs_is_kept(app, later, canvas):
    first, last = define(app, "first").s(), define(app, "last").s().set(countdown=3 * 3_600)
    (first | last if canvas == "chain" else chord([first], last, app=app)).delay()
    assert later("2h").keys() == {"first", "last"}
    assert later("3h") == {}


def test_a_call_that_could_be_stored_again_keeps_only_its_id(app, later):
    define(app, "subscribed", on=Match(types=["t"]))
    app.outbox.schedule_task("daily", define(app, "scheduled").s("secret"), cron="5 0 * * *")
    later("1s")
    app.outbox.publish("t", {"text": "secret"})
    assert all("secret" in row["message"] for row in later("10m").values())
    kept = later("2h")
    assert (kept.keys(), "secret" in repr(kept)) == ({"subscribed", "scheduled"}, False)


def test_old_failures_are_discarded(app, later):
    define(app, "broken", lambda: 1 / 0, keep_for=None).delay()
    assert later("9d")["broken"]["state"] == "failed"
    assert later("1h", timedelta(days=10))["broken"]["state"] == "failed"
    assert later("1d", timedelta(days=10))["broken"]["outcome"] == "discarded"


@pytest.mark.parametrize("value", ["12", "30m", "8d", "off", 3_600])
def test_an_invalid_retention_is_refused(app, value):
    with pytest.raises(ConfigurationError, match=r"OUTBOX_TASK_RETENTION.*with a unit, from 1h to 7d"):
        parse_settings({"OUTBOX_TASK_RETENTION": str(value)})
    with pytest.raises(ConfigurationError, match=r"task brief: keep_for.*with a unit, from 1h to 7d"):
        define(app, "brief", keep_for=value).delay()
    own = app.task(name="own", base=type("Own", (DurableTask,), {"keep_for": value}))(lambda: None)
    assert (own.keep_for, own.outbox_keep) == (value, None)
