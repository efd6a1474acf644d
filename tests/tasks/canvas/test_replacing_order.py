"""A task's replacement keeps the call's ordering key."""

from types import SimpleNamespace

import pytest
from celery import Celery

from outbox_core import Batch, InvalidInputError, Limit, install
from outbox_core.testing import OutboxTest

pytestmark = pytest.mark.promise("F03")

WHO = {"by": "ann", "why": "test"}


@pytest.fixture
def shop():
    """`shop.order` calls a task that replaces itself, and then one that notes "next", both with the key "order"."""
    app = Celery("shop", broker="memory://", backend="outbox", set_as_current=False)
    outbox = install(app, durable=["shop.*"])
    done = []

    def task(function, prefix="shop", **options):
        return app.task(name=f"{prefix}.{function.__name__}", bind=True, shared=False, **options)(function)

    @task
    def note(_self, what):
        done.append(what)

    @task
    def slow(self):
        self.step.sleep("settle", "1m")
        self.step.run("note", done.append, "slow")

    def order(replacement, **options):
        def first(self):
            return self.replace(replacement)

        result = task(first, ordering_key=lambda: "order", **options).delay()
        note.apply_async(("next",), ordering_key="order")
        return result

    with OutboxTest(app=app, bots={}) as kit:
        yield SimpleNamespace(outbox=outbox, kit=kit, done=done, task=task, note=note, slow=slow, order=order)
    outbox.close()


@pytest.mark.parametrize("own", [{}, {"ordering_key": "order"}, {"countdown": 30}])
@pytest.mark.parametrize(
    "options", [{}, {"transactional": True}, {"limit": Limit("orders", concurrency=1, until="finished")}]
)
def test_the_next_call_waits_for_the_replacement(shop, own, options):
    shop.order(shop.slow.s().set(**own), **options)
    shop.kit.run_for("5m")
    assert shop.done == ["slow", "next"]


def test_a_loop_of_replacements_keeps_the_key_to_its_end(shop):
    @shop.task
    def poll(self, left):
        shop.done.append(left)
        return self.replace(poll.s(left - 1).set(countdown=10)) if left else None

    shop.order(poll.s(2))
    shop.kit.run_for("5m")
    assert shop.done == [2, 1, 0, "next"]


@pytest.mark.parametrize("options", [{"batch": Batch(wait="10s")}, {"concurrency": 1}, {"unique_key": lambda: "one"}])
def test_a_replacement_with_options_of_its_own_keeps_the_key(shop, options):
    def other(_self, *_calls):
        shop.done.append("other")

    shop.order(shop.task(other, **options).s().set(countdown=30))
    shop.kit.run_for("5m")
    assert shop.done == ["other", "next"]


@pytest.mark.parametrize("key", ["", "customer"])
def test_a_replacement_with_another_key_or_an_empty_one_gives_up_the_key(shop, key):
    shop.note.apply_async(("customer",), ordering_key="customer", countdown=120)
    shop.order(shop.slow.s().set(ordering_key=key))
    shop.kit.run_for("5m")
    assert shop.done == (["next", "customer", "slow"] if key else ["next", "slow", "customer"])


def test_a_canvas_gives_up_the_key(shop):
    result = shop.order(shop.slow.si() | shop.note.si("last"))
    shop.kit.run_for("5m")
    assert (shop.done, result.state) == (["next", "slow", "last"], "SUCCESS")


def test_an_ordinary_replacement_is_refused_unless_it_gives_up_the_key(shop):
    def ping(_self): ...

    replacement = shop.task(ping, "plain").s()
    result = shop.order(replacement)
    shop.kit.run_for("5m")
    assert (type(result.result), shop.done) == (InvalidInputError, [])
    assert "task shop.first has an ordering key, which its replacement plain.ping cannot keep" in str(result.result)
    replacement.set(ordering_key="")
    shop.outbox.find_tasks(result.id).change("retry", **WHO)
    shop.kit.run_for("5m")
    assert shop.done == ["next"]


def test_a_failed_replacement_blocks_the_key_until_an_operator_has_retried_it(shop):
    @shop.task
    def flaky(_self):
        shop.done.append("flaky")
        if len(shop.done) == 1:
            raise ValueError

    result = shop.order(flaky.s())
    shop.kit.run_for("5m")
    assert shop.done == ["flaky"]
    shop.outbox.find_tasks(result.id).change("retry", **WHO)
    shop.kit.run_for("5m")
    assert shop.done == ["flaky", "flaky", "next"]


def test_a_failed_replacement_frees_the_key_of_a_call_that_continues_after_a_failure(shop):
    @shop.task
    def broken(_self):
        raise ValueError

    shop.order(broken.s(), on_dead_letter="continue")
    shop.kit.run_for("5m")
    assert shop.done == ["next"]


def test_the_next_call_waits_for_the_undo_of_a_cancelled_replacement(shop):
    @shop.task
    def book(self):
        self.step.add_undo("book", shop.slow.si())
        self.step.run("book", shop.done.append, "booked")
        self.step.wait_for("paid")

    result = shop.order(book.s())
    shop.kit.run_for("5m")
    result.revoke()
    shop.kit.run_for("5m")
    assert shop.done == ["booked", "slow", "next"]


def test_a_call_that_is_cancelled_while_it_replaces_itself_frees_the_key(shop):
    @shop.task
    def cancelled(self):
        shop.outbox.revoke(self.request.id)
        return self.replace(shop.slow.s())

    result = shop.order(cancelled.s())
    shop.kit.run_for("5m")
    assert (shop.done, result.state) == (["next"], "REVOKED")


def test_a_replacement_cannot_wait_for_a_call_with_the_key_that_it_has_kept(shop):
    @shop.task
    def caller(self):
        self.step.call("inner", shop.note.s("inner").set(ordering_key="order"))

    result = shop.order(caller.s())
    shop.kit.run_for("5m")
    assert "holds this ordering key" in str(result.result)
