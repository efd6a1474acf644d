"""Erasure removes the copies of a task's data, and leaves the results of other tasks."""

import zlib

import pytest
from celery import Task, group

from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects

pytestmark = pytest.mark.promise("T25")

MARKER = "erased-marker"


class Site:
    def __init__(self, app):
        app.backend_cls = "outbox"
        self.app = app
        self.repeat = app.task(name="repeat")(lambda text, times=1: text * times)
        self.become = app.task(name="become", bind=True)(lambda task, other: task.replace(app.signature(other)))

    def call(self, task_id, *args):
        return self.repeat.si(*args).set(task_id=task_id)

    def replaced_by_group(self, task_id, *members):
        return self.become.si(group(members, app=self.app)).set(task_id=task_id)

    def run(self, *signatures):
        outbox = self.app.outbox
        for signature in signatures:
            signature.delay()
        for _ in range(16):
            for queue in ("", *outbox.store.maintenance.due_queues()):
                outbox.run_slice("default", queue=queue)

    def erase(self, *task_ids, **filters):
        report = self.app.outbox.find_tasks(*task_ids, **filters).change("erase", by="ada", why="test")
        assert report.settled
        assert not report.failed

    def result(self, task_id):
        return self.app.backend.get_task_meta(task_id, cache=False)["result"]

    def marked(self):
        """Return the ids of the documents that contain the marker."""
        database = self.app.outbox.store.database
        documents = [one for name in ("trigger_effects", "chords", "results") for one in database[name].find()]
        documents += [{**chunk, "data": zlib.decompress(chunk["data"])} for chunk in database["chunks"].find()]
        return [one["_id"] for one in documents if MARKER in repr(one)]


@pytest.fixture
def site(app):
    return Site(app)


def test_a_task_that_a_group_has_replaced_keeps_its_result_until_it_is_erased(site):
    site.run(site.replaced_by_group("report", site.call("part", "kept")), site.call("unrelated", MARKER))
    site.erase("unrelated")
    assert (site.result("report"), site.marked()) == (["kept"], [])
    site.erase("report")
    assert (site.result("report"), site.result("part")) == (None, "kept")


@pytest.mark.parametrize("times", [1, 30_000])
def test_a_replaced_task_loses_its_copy_of_a_later_call(site, times):
    site.run(site.replaced_by_group("report", site.call("part", "kept")) | site.call("later", MARKER * times))
    effects = site.app.outbox.tenant("default").part(MongoAdministeredEffects)
    before = effects.get("default|#task|report")
    assert MARKER in repr(before) or before["chunks"]
    site.erase("later")
    after = effects.get("default|#task|report")
    assert MARKER not in repr(after)
    assert not after.get("chunks")
    assert site.result("report") == ["kept"]


@pytest.mark.long
def test_a_large_result_of_a_replaced_task_keeps_its_chunks(site):
    site.run(site.replaced_by_group("report", site.call("part", "x", 9_000_000)), site.call("unrelated", MARKER))
    effects = site.app.outbox.tenant("default").part(MongoAdministeredEffects)
    chunks = effects.get("default|#task|report")["chunks"]
    site.erase("unrelated")
    assert effects.get("default|#task|report")["chunks"] == chunks != []


@pytest.mark.parametrize("whole_tenant", [False, True])
def test_the_collected_results_of_nested_groups_are_erased_with_a_member(site, whole_tenant):
    site.run(site.replaced_by_group("outer", site.replaced_by_group("inner", site.call("part", MARKER))))
    assert site.result("outer") == [[MARKER]]
    if whole_tenant:
        site.erase(tenant="default")
    else:
        site.erase("part")
    assert site.marked() == []


def test_the_collected_results_stay_when_an_earlier_step_of_a_member_is_erased(site):
    site.run(site.replaced_by_group("report", site.call("first", MARKER) | site.call("last", "kept")))
    site.erase("first")
    assert (site.result("report"), site.marked()) == (["kept"], [])


def test_an_ordinary_task_keeps_its_result_when_the_replaced_task_before_it_is_erased(site):
    ordinary = site.app.task(name="ordinary", base=Task)(lambda *_: None)
    site.run(site.become.si(ordinary.s(MARKER)).set(task_id="first") | ordinary.s().set(task_id="later"))
    site.app.backend.mark_as_done("first", MARKER)
    site.app.backend.mark_as_done("later", "kept")
    site.erase("first")
    assert (site.result("later"), site.marked()) == ("kept", [])


def test_a_filter_erases_the_result_of_a_replaced_task_whose_members_have_expired(site):
    site.run(site.replaced_by_group("report", site.call("part", MARKER)))
    site.app.outbox.store.database["trigger_effects"].delete_one({"event_id": "part"})
    site.erase(tenant="default")
    assert site.marked() == []


def test_a_search_does_not_erase_a_replaced_task_for_its_result(site):
    site.run(site.replaced_by_group("report", site.call("part", "ab", 2)))
    assert site.app.outbox.find_tasks(search="abab").change("erase", by="ada", why="test").settled == 0
    assert site.result("report") == ["abab"]


def test_a_member_is_erased_only_after_the_chord_around_its_group_has_finished(site):
    outbox = site.app.outbox
    report = site.replaced_by_group("report", site.call("part", MARKER))
    site.run(group([report, site.call("late", "x").set(countdown=3600)], app=site.app) | site.call("body", "x"))
    refused = outbox.find_tasks("part").change("erase", by="ada", why="test")
    assert (refused.settled, refused.failed) == (0, 1)
    outbox.run_now("default|#task|late", by="ada", why="test")
    site.run()
    site.erase("part")
    assert (site.result("body"), site.marked()) == ("x", [])
