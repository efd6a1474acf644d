"""No tag remains in any collection after its tasks have been erased or have expired."""

import os
import random
import zlib

import pytest
from celery import chain, chord, group

from outbox_core.engine.store.chunks import CHUNKS
from outbox_core.operations.tasks.data import Retention
from outbox_core.schema.steps import STEPS
from tests.tiers import seeds
from tests.workflows.releases import OPERATOR

pytestmark = pytest.mark.promise("T36")

CUSTOMER = "customer-42"
TAGS = {"user": CUSTOMER}


class Shop:
    """Starts one kind of workflow with each public method."""

    def __init__(self, app, **options):
        self.app = app
        self.is_down = True
        self.totals = []
        task = lambda name, function, **more: app.task(name=name, **options, **more)(function)  # noqa: E731
        self.part = task("part", lambda *_: 1)
        self.flaky = task("flaky", lambda *_: 1 / (not self.is_down))
        self.total = task("total", lambda *args: self.totals.append(args[0]))
        self.swap = task("swap", lambda own: own.replace(group([self.part.s(), self.part.s()], app=app)), bind=True)
        self.caller = task("caller", lambda own, sent: own.step.call("call", app.signature(sent)), bind=True)
        self.parent = task("parent", lambda: self._chord([self.part.s()]).delay().id)

    def _chord(self, members, body=None):
        return chord(members, self.total.s() if body is None else body, app=self.app)

    def succeeded(self):
        self._chord([self.part.s()]).apply_async(tags=TAGS)

    def inherited(self):
        self.parent.apply_async(tags=TAGS)

    def failed(self):
        self._chord([self.part.s(), self.flaky.s()]).apply_async(tags=TAGS)

    def failed_chain(self):
        self._chord([self.part.s(), self.flaky.s() | self.part.s()]).apply_async(tags=TAGS)

    def failed_inner(self):
        inner = self._chord([self.part.s(), self.flaky.s()], self.part.s())
        self._chord([self.part.s(), inner]).apply_async(tags=TAGS)

    def failed_far_from_its_end(self):
        wide = lambda: group([self.part.si() for _ in range(12)], app=self.app)  # noqa: E731
        members = [self.part.si() | self.flaky.si() | wide() | self.part.si() for _ in range(2)]
        self._chord(members).apply_async(tags=TAGS)

    def any_canvas(self, choose, depth):
        """Return a random canvas in which one task fails."""
        if not depth:
            return self.flaky.si()
        before, after = ([self.part.si() for _ in range(choose([0, 1, 12]))] for _ in range(2))
        after = choose([after, [group(after, app=self.app)]]) if after else after
        parts = [*before, self.any_canvas(choose, depth - 1), *after]
        return choose([chain(*parts, self.part.si(), app=self.app), self._chord(parts, self.part.si())])

    def cancelled(self):
        self._chord([self.part.s(), self.part.s().set(countdown=86_400)]).apply_async(tags=TAGS)

    def nested(self):
        inner = self._chord([self.part.s().set(tags=TAGS)], self.total.s().set(tags=TAGS))
        self._chord([self.part.s().set(tags=TAGS)], self.part.s().set(tags=TAGS) | inner).delay()

    def large(self):
        self._chord([self.part.s()], self.total.s(os.urandom(600_000).hex())).apply_async(tags=TAGS)

    def replaced(self):
        self.swap.apply_async(tags=TAGS)

    def called(self):
        self.caller.apply_async([self._chord([self.part.s().set(tags=TAGS)], self.part.s())], tags=TAGS)

    def change(self, action, states, **options):
        return self.app.outbox.find_tasks(state=states).change(action, **OPERATOR, **options)

    def holders(self):
        """Return the collections in which the tag's value occurs."""
        database = self.app.outbox.store.database
        names = {collection.name for step in STEPS for collection in step.collections} - {CHUNKS}
        found = {name for name in names if CUSTOMER in repr(list(database[name].find()))}
        if any(CUSTOMER.encode() in zlib.decompress(chunk["data"]) for chunk in database[CHUNKS].find()):
            found.add(CHUNKS)
        return found


FAILED = ["failed", "failed_chain", "failed_inner", "failed_far_from_its_end"]
KINDS = ["succeeded", "inherited", *FAILED, "cancelled", "nested", "large", "replaced", "called"]


def run_to_an_end(shop, kind, wait):
    getattr(shop, kind)()
    wait("10m")
    for state in ("failed", "scheduled"):
        shop.change("cancel", state)
    wait("10m")
    assert "chords" in shop.holders()


@pytest.mark.long_variants
@pytest.mark.parametrize("kind", KINDS)
def test_no_tag_remains_after_a_short_retention(app, later, kind):
    shop = Shop(app, keep_for="1h")
    run_to_an_end(shop, kind, later)
    later("1h")
    if kind == "large":  # Workers check chunks daily, as for any large argument.
        assert shop.holders() == {CHUNKS}
        later("1d")
        app.outbox.store.maintenance.check_chunks(100)
    assert shop.holders() == set()


def test_a_failed_chord_loses_its_tags_with_its_tasks_after_the_default_retention(app, kit):
    shop = Shop(app)
    run_to_an_end(shop, "failed", kit.run_for)
    for duration, holders in (("6d", {"chords", "trigger_effects"}), ("25h", set())):
        kit.run_for(duration)
        retention = Retention(app.outbox.store, app.outbox.runtime, None)
        while not retention.review_wide_groups():
            pass
        assert shop.holders() == holders


@pytest.mark.long_variants
@pytest.mark.parametrize("kind", KINDS)
def test_no_tag_remains_after_an_erasure(app, later, kind):
    shop = Shop(app)
    run_to_an_end(shop, kind, later)
    report = app.outbox.find_tasks(tags=TAGS).change("erase", **OPERATOR)
    assert (report.failed, shop.holders()) == (0, set())


@pytest.mark.long_variants
@pytest.mark.parametrize("kind", FAILED)
def test_a_failed_chord_keeps_its_body_and_tags_for_a_retry(app, later, kind):
    shop = Shop(app, keep_for="1h")
    getattr(shop, kind)()
    for _ in range(3):
        later("2h")
    shop.is_down = False
    shop.change("retry", "failed")
    later("10m")
    assert shop.totals == [[1, 1]]
    assert [one.tags for one in app.outbox.find_tasks(name="total")] == [TAGS]
    for _ in range(2):
        later("1h")
    assert shop.holders() == set()


@pytest.mark.parametrize("seed", seeds(quick=0, long=12, soak=100))
def test_any_failed_canvas_can_be_retried_after_its_other_tasks_have_expired(app, later, seed):
    shop = Shop(app, keep_for="1h")
    choose = random.Random(seed).choice  # noqa: S311 - a repeatable choice
    members = [shop.any_canvas(choose, choose([2, 3])) for _ in range(2)]
    chord(members, shop.total.s(), app=app).apply_async(tags=TAGS)
    for _ in range(3):
        later("2h")
    shop.is_down = False
    shop.change("retry", "failed")
    later("10m")
    assert shop.totals == [[1, 1]]
