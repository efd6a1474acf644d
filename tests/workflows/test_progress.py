"""`set_progress` stores a value with a call, and `outbox.progress` reads it."""

import asyncio
from contextlib import suppress

import pytest
from celery import group

from outbox_core import DurableTask, EffectNotFoundError, InvalidInputError
from outbox_core.operations.retention.store.pruning import MongoRetention
from tests.workflows.releases import Service

pytestmark = pytest.mark.promise("T12")


@pytest.fixture
def service(flows):
    return Service(flows)


def read(service):
    return tuple(service.outbox.progress("one"))


def test_a_later_run_never_sets_it_back(service):
    seen = []

    def code(step):
        step.set_progress(1)
        seen.append(read(service)[1])
        step.run("first", lambda: seen.append(read(service)[:2]))
        step.set_progress(2)
        try:
            step.wait_for("go")
        finally:
            step.set_progress(3)

    service.start(code)
    assert read(service) == ("suspended", 2, "go", 0, 0)
    service.signal("go")
    assert (seen, read(service)) == ([None, ("running", 1), 2], ("succeeded", 3, "", 0, 0))


def test_a_run_that_fails_before_it_has_caught_up_stores_nothing(service):
    def code(step):
        step.set_progress("early")
        step.sleep("rest", 0)
        step.set_progress("late")
        step.wait_for("go")

    service.start(code)
    service.release(lambda step: step.set_progress("early") or 1 / 0)
    service.resume()
    assert read(service)[:2] == ("failed", "late")


def test_it_names_the_failed_step_and_survives_a_cancellation(service):
    service.start(lambda step: step.set_progress({"page": 7}) or step.run("scan", lambda: 1 / 0))
    assert read(service) == ("failed", {"page": 7}, "scan", 0, 0)
    service.change("cancel")
    assert asyncio.run(service.outbox.aprogress("one")) == ("cancelled", {"page": 7}, "", 0, 0)


@pytest.fixture
def page(flows, service):  # noqa: ARG001 - it installs the outbox
    def page(self, waits):
        return self.step.wait_for("read") if waits else 1 / 0

    return type(flows.app).task(flows.app, page, name="page", bind=True, shared=False)


@pytest.mark.parametrize(
    ("build", "counts"),
    [
        (lambda page: group(page.s(True), page.s(False), page.s(True)), (1, 3)),
        (lambda page: group(page.s(True)), (0, 1)),
        (lambda page: page.s(True) | page.si(True), (0, 0)),
    ],
    ids=["group", "group of one", "chain"],
)
def test_it_counts_the_members_of_a_called_group(service, page, build, counts):
    service.start(lambda step: step.call("pages", build(page)))
    assert read(service) == ("suspended", None, "pages", *counts)


def test_the_count_of_a_group_stays_until_the_next_group(service, page):
    seen = []

    def code(step):
        for name, size in (("first", 2), ("second", 3)):
            step.call(name, group(page.si(True) | page.si(False) for _ in range(size)), propagate=False)
            seen.append(read(service)[3:])
            step.wait_for(name)

    def read_pages():
        service.outbox.find_tasks(name="page", state="suspended").signal("read", by="ada", why="a test")
        service.flows.work()

    service.start(code)
    assert read(service)[3:] == (0, 2)
    read_pages()
    assert (seen, read(service)[2:]) == ([(2, 2)], ("first", 2, 2))
    service.signal("first")
    assert read(service)[3:] == (0, 3)
    read_pages()
    service.signal("second")
    assert read(service) == ("succeeded", None, "", 3, 3)


@pytest.mark.parametrize(
    "build",
    [
        lambda _page: group(),
        lambda page: group(page.s(True)) | page.si(True),
        lambda page: page.s(True) | group(page.si(True), page.si(True)),
    ],
    ids=["empty group", "chord", "chain"],
)
def test_an_earlier_groups_count_is_not_shown_for_a_call_that_has_none(service, page, build):
    def code(step):
        step.call("first", group(page.s(False), page.s(False)), propagate=False)
        step.call("second", build(page))
        step.wait_for("go")

    service.start(code)
    assert read(service)[3:] == (0, 0)


@pytest.mark.parametrize(
    ("restart", "size"), [({"from_start": True}, 0), ({"from_step": "first"}, 0), ({"from_step": "later"}, 2)]
)
def test_a_restart_forgets_the_count_only_with_its_step(service, page, restart, size):
    def code(step):
        step.run("first", int)
        step.call("pages", group(page.s(False), page.s(False)), propagate=False)
        step.run("later", int)
        raise LookupError

    service.start(code)
    assert read(service)[3:] == (2, 2)
    service.outbox.find_tasks("one").change("retry", by="ada", why="fixed", **restart)
    assert read(service)[3:] == (size, size)


def test_the_count_outlasts_the_move_of_its_step_to_a_page(service, page):
    def code(step):
        step.run("first", int)
        step.call("pages", group(page.s(False) | group(page.si(False), page.si(False)), page.s(False)), propagate=False)
        for number in range(70):
            step.run(f"later {number}", int)
        step.wait_for("go")

    service.start(code)
    assert service.row.moved_steps > 1
    assert read(service)[2:] == ("go", 3, 3)


def test_cancelled_members_are_not_counted_as_done(service, page):
    service.start(lambda step: step.call("pages", group(page.s(True), page.s(False))))
    service.outbox.revoke("one")
    assert read(service)[3:] == (0, 0)
    service.flows.work()
    assert read(service) == ("cancelled", None, "", 0, 0)


def test_a_group_whose_error_was_caught_is_counted_even_after_a_cancellation(service, page):
    def code(step):
        step.call("first", group(page.s(False)), propagate=False)
        with suppress(ZeroDivisionError):
            step.call("second", group(page.s(False), page.s(False)))
        step.wait_for("go")

    service.start(code)
    assert read(service)[2:] == ("go", 2, 2)
    service.outbox.revoke("one")
    assert read(service)[3:] == (2, 2)


@pytest.mark.parametrize("is_canvas", [False, True])
def test_it_survives_a_replacement(service, page, is_canvas):
    replacement = page.s(True) | page.si(True) if is_canvas else page.s(True)
    service.start(lambda step: step.set_progress("half") or service.task.replace(replacement))
    assert read(service)[:2] == ("suspended", "half")


@pytest.mark.parametrize("shape", ["chain", "group", "chord in a chain"])
def test_a_task_has_failed_while_a_task_of_its_replacement_has(flows, service, page, shape):
    errors = [LookupError()]

    @page.app.task(name="check", base=DurableTask, shared=False)
    def check():
        if errors:
            raise errors.pop()

    members = group(check.si(), check.si())
    canvases = {
        "chain": check.si() | page.si(True),
        "group": members,
        "chord in a chain": members | page.si(True) | page.si(True),
    }
    service.start(lambda _step: service.task.replace(canvases[shape]))
    assert read(service)[0] == "failed"
    service.outbox.find_tasks(name="check", state="failed").change("retry", by="ada", why="fixed")
    flows.work()
    assert read(service)[0] == ("succeeded" if shape == "group" else "suspended")


@pytest.mark.parametrize(
    "value", [{1, 2}, float("nan"), "\ud800", "é" * 8_192], ids=["set", "nan", "surrogate", "large"]
)
def test_a_value_that_cannot_be_stored_is_refused_before_the_next_step(service, value):
    service.start(lambda step: step.set_progress(value) or service.do(step, "work"))
    assert (service.error.startswith("InvalidInputError: set_progress takes"), service.done) == (True, [])


def test_an_unknown_or_invalid_id_is_refused(service):
    with pytest.raises(EffectNotFoundError):
        service.outbox.progress("nobody")
    with pytest.raises(InvalidInputError):
        service.outbox.progress(["one"])


def test_operators_see_it_as_text_without_secrets(service, cli):
    service.start(
        lambda step: step.set_progress({"stage": "\x1b[2Jscan", "password": "hunter2"}) or step.wait_for("go")
    )
    shown = cli("tasks", "show", "one")
    assert ("scan" in shown, "\x1b" in shown, "hunter2" in shown) == (True, False, False)


@pytest.mark.parametrize("release", ["this", "0.7.0"])
def test_an_erasure_removes_it(service, release):
    service.start(lambda step: step.set_progress("Ann's report"))
    service.change("erase")
    if release == "0.7.0":
        service.edit({"$set": {"progress": '"Ann\'s report"'}})
        assert read(service)[1] is None
        service.outbox.store.part(MongoRetention).remove_erased_progress()
    assert "progress" not in service.row.document
