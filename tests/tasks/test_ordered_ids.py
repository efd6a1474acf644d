"""`install(app, ordered_ids=True)`."""

import asyncio
import time
from types import SimpleNamespace
from uuid import UUID

import pytest
from celery import Celery, Task, chord, group

from outbox_core import ConfigurationError, install


@pytest.mark.parametrize(("ordered_ids", "version"), [(True, 7), (False, 4)])
def test_every_way_to_call_a_task_gives_it_the_same_kind_of_id(app, kit, ordered_ids, version):
    install(app, ordered_ids=ordered_ids)
    ids = []
    note = app.task(name="note", bind=True)(lambda self, *_: ids.append(self.request.id))
    note.delay()
    asyncio.run(note.adelay())
    app.send_task("note")
    note.apply_async(link=note.s())
    (note.s() | note.s()).delay()
    group([note.s(), note.s()], app=app).delay()
    chord([note.s(), note.s() | note.s()], note.s(), app=app).delay()
    (note.s() | group([note.s(), note.s()], app=app) | note.s()).delay()
    chord([note.s()], note.s() | note.s(), app=app).delay()
    app.task(name="calling", bind=True)(lambda self: self.step.call("note", note.s())).delay()
    kit.run_for("1m")
    assert [UUID(one).version for one in set(ids)] == [version] * 21


def test_an_ordinary_call_gets_an_id_that_begins_with_the_time(app):
    install(app, ordered_ids=True)
    ordinary = app.task(name="ordinary", base=Task)(lambda: None)
    before = time.time_ns() // 1_000_000
    results = [ordinary.delay(), app.send_task("remote"), app.send_task("remote", (), {}, None, None, None)]
    assert all(before <= UUID(one.id).int >> 80 <= time.time() * 1000 for one in results)
    assert app.send_task("remote", (), {}, None, None, "chosen").id == "chosen"


@pytest.mark.usefixtures("kit")
def test_chosen_ids_merging_and_other_apps_are_unchanged(app, echo):
    install(app, ordered_ids=True)
    unique = app.task(name="unique", unique_key=lambda: "key")(lambda: None)
    assert unique.delay().id == unique.delay().id
    assert echo.apply_async(task_id="chosen").id == "chosen"
    assert chord([echo.s()], echo.s(), app=app).apply_async(task_id="body").id == "body"
    assert UUID(Celery(set_as_current=False).signature("other").freeze().id).version == 4


def test_the_ids_of_one_millisecond_are_in_order(app, monkeypatch):
    install(app, ordered_ids=True)
    nanoseconds = iter(range(950_000, 1_050_000, 1_000))
    monkeypatch.setattr("outbox_core.tasks.ids.time", SimpleNamespace(time_ns=lambda: next(nanoseconds)))
    ids = [app.signature("remote").freeze().id for _ in range(100)]
    assert ids == sorted(ids)
    assert {UUID(one).version for one in ids} == {7}


def test_another_value_is_refused(app):
    with pytest.raises(ConfigurationError, match="ordered_ids: 'no' must be True or False"):
        install(app, ordered_ids="no")
