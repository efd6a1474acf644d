"""Calls that are not merged wait for their task's unique key, if it lasts until "finished"."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from celery import Celery, chain, chord, group

from outbox_core import Batch, Limit, OutboxError
from outbox_core.errors import InvalidInputError
from outbox_core.settings import Settings
from outbox_core.testing import OutboxTest
from tests.checks.named import services
from tests.harness.apps import installed
from tests.waiting import wait_until

pytestmark = pytest.mark.promise("T14")

EXCLUSIVE = {"unique_key": lambda account, *_: account, "unique_until": "finished"}


class Bank:
    """An app whose task `sync` sleeps for an hour between two entries in `log`."""

    def __init__(self, app, kit):
        self.app = app
        self.kit = kit
        self.log = []
        self.sync = self.task("sync", self.work, **EXCLUSIVE)
        self.other = self.task("other", lambda _task, *args: self.log.append(("other", *args)))
        self.caller = self.task(
            "caller", lambda task, signature, wait=True: task.step.call("call", app.signature(signature), wait=wait)
        )

    def task(self, name, function, **options):
        def run(task, *args, **kwargs):
            return function(task, *args, **kwargs)

        return self.app.task(name=f"bank.{name}", bind=True, shared=False, lazy=False, **options)(run)

    def work(self, task, _account, name=""):
        task.step.run("start", self.log.append, f"+{name}")
        task.step.sleep("work", "1h")
        task.step.run("end", self.log.append, f"-{name}")
        return name

    def ran(self, failed=0):
        """Run everything, check that no two calls have overlapped, and return their names."""
        self.kit.run_to_the_end("6h")
        entries = [entry for entry in self.log if isinstance(entry, str)]
        names = [entry[1:] for entry in entries[::2]]
        assert entries == [sign + name for name in names for sign in "+-"]
        assert len(self.kit.dead_letters) == failed
        return "".join(names)


@pytest.fixture
def bank():
    app = Celery("bank", broker="memory://", backend="outbox", set_as_current=False)
    with (
        installed(app, Settings(mongo_url="mongodb://127.0.0.1:1", hints=False), durable="bank.*"),
        OutboxTest(app=app, tenant="default", real_clock=False) as kit,
    ):
        yield Bank(app, kit)


def in_transaction(bank, call):
    bank.app.outbox.run_in_transaction("default", lambda _: call.delay())


UNMERGED = {
    "step.call": lambda bank, call: bank.caller.delay(call),
    "no wait": lambda bank, call: bank.caller.delay(call.set(task_id=call.args[1]), wait=False),
    "group": lambda bank, call: group(call, bank.other.si()).delay(),
    "chain": lambda bank, call: chain(bank.other.si(), call).delay(),
    "chord": lambda bank, call: chord([bank.other.si()], call).delay(),
    "link": lambda bank, call: call.apply_async(link_error=bank.other.si()),
    "task_id": lambda _bank, call: call.apply_async(task_id=call.args[1]),
    "deadline": lambda _bank, call: call.apply_async(deadline="1d"),
    "undo": lambda bank, call: call.apply_async(undo=bank.other.si()),
    "transaction": lambda bank, call: in_transaction(bank, call.set(task_id=call.args[1])),
}


@pytest.mark.long_variants
@pytest.mark.parametrize("way", UNMERGED)
def test_an_unmerged_call_waits_for_a_merged_one_and_the_reverse(bank, way):
    bank.sync.delay(1, "a")
    bank.kit.run_for("1m")
    for name in "bc":
        UNMERGED[way](bank, bank.sync.si(1, name))
        bank.kit.run_for("1m")
    assert bank.sync.delay(1, "x").duplicate
    bank.kit.run_for("1h")
    assert bank.log.count("+b") == 1
    assert [bank.sync.delay(1, name).duplicate for name in "dx"] == [False, True]
    assert bank.ran() == "abcd"


@pytest.mark.long
@pytest.mark.parametrize("way", ["given", "inherited"])
def test_a_call_with_an_unrelated_ordering_key_waits_too(bank, way):
    bank.sync.delay(1, "a")
    bank.kit.run_for("1m")
    if way == "given":
        bank.sync.apply_async((1, "b"), task_id="b", ordering_key="ann")
    else:
        bank.task("change", lambda task: task.replace(bank.sync.si(1, "b")), ordering_key=lambda: "ann").delay()
    assert bank.ran() == "ab"


@pytest.mark.long
def test_calls_that_are_all_given_one_ordering_key_do_not_wait_for_each_other(bank):
    bank.sync.apply_async((1, "a"), task_id="a", ordering_key="ann")
    bank.app.outbox.signal(bank.sync.si(1, "b").set(ordering_key="ann"), "hello")
    assert bank.ran(failed=1) == "ab"  # A failed call keeps the signal, which no call has read.


def test_a_new_call_waits_for_a_revoked_one_that_is_still_running(bank):
    def work(task, account, name):
        bank.log.append(f"+{name}")
        if name == "a":
            bank.app.outbox.revoke(task.request.id)
            later.append(sync.delay(account, "b"))
            (stored,) = bank.app.outbox.tenant("default").effects.stored([f"default|#task|{later[0].id}"]).values()
            assert stored.document["awaits_key"]
        bank.log.append(f"-{name}")

    later = []
    sync = bank.task("revoked", work, **EXCLUSIVE)
    sync.delay(1, "a")
    assert bank.ran() == "ab"


@pytest.mark.long
def test_a_call_waits_for_a_failed_entity_which_goes_first_when_it_is_retried(bank):
    def work(task, _account, name):
        while signal := task.step.receive("next", "add", timeout="1m", close=True):
            task.step.run("add", lambda: bank.log.append((name, signal.value / len(divisor))))
        bank.log.append((name, "ended"))

    divisor = []
    cart = bank.task("cart", work, **EXCLUSIVE)
    bank.app.outbox.signal(cart.s(1, "entity"), "add", 1)
    bank.kit.run_for("1s")
    bank.caller.delay(cart.si(1, "called"))
    bank.kit.run_for("1m")
    bank.app.outbox.signal(cart.s(1, "entity"), "add", 2)
    bank.kit.run_for("1m")
    assert bank.log == []
    divisor.append(1)
    bank.app.outbox.find_tasks(state="failed").change("retry", by="ada", why="it is fixed")
    bank.kit.run_for("10m")
    assert bank.log == [("entity", 1), ("entity", "ended"), ("called", 2), ("called", "ended")]


@pytest.mark.long
def test_one_of_two_calls_that_wait_for_each_others_key_fails(bank):
    def work(task, _account, other=None):
        if other:
            task.step.sleep("pause", "1m")
            task.step.call("call", sync.s(other))

    sync = bank.task("both", work, **EXCLUSIVE)
    results = [sync.delay("x", "y"), sync.delay("y", "x")]
    bank.kit.run_for("10m")
    assert sorted(result.state for result in results) == ["FAILURE", "SUCCESS"]


def test_other_keys_and_tenants_and_a_call_that_declines_the_key_do_not_wait(bank):
    group(bank.sync.si(1, "a"), bank.sync.si(1, "late"), bank.sync.si(2, "b"), bank.sync.si(None, "c")).delay()
    bank.kit.run_for("1m")
    bank.sync.apply_async((1, "d"), task_id="d", tenant="acme")
    bank.sync.apply_async((1, "e"), unique_key="")
    bank.kit.run_for("1m")
    assert sorted(bank.log) == ["+a", "+b", "+c", "+d", "+e"]


def test_a_call_in_a_transaction_waits_for_an_unmerged_one(bank):
    bank.caller.delay(bank.sync.si(1, "a"))
    bank.kit.run_for("1m")
    bank.sync.delay(1, "cancelled").revoke()
    for name in "bx":
        in_transaction(bank, bank.sync.si(1, name))
        bank.kit.run_for("1m")
    assert bank.ran() == "ab"


def test_a_call_that_is_due_later_keeps_no_other_waiting(bank):
    bank.sync.apply_async((1, "b"), countdown=1800)
    bank.kit.advance(1)
    bank.sync.apply_async((1, "c"), countdown=2400, task_id="c")
    bank.caller.delay(bank.sync.si(1, "a"))
    bank.kit.run_for("1m")
    assert bank.log == ["+a"]
    assert bank.ran() == "abc"


def test_stopping_a_call_loses_no_other_whether_it_waits_or_has_the_key(bank):
    running = bank.caller.delay(bank.sync.si(1, "stopped"))
    bank.kit.run_for("1m")
    waiting = bank.sync.apply_async((1, "cancelled"), task_id="cancelled")
    bank.sync.apply_async((1, "overdue"), deadline="5m")
    bank.sync.delay(1, "a")
    bank.kit.run_for("10m")
    waiting.revoke()
    bank.kit.run_for("1m")
    assert (waiting.state, bank.log) == ("REVOKED", ["+stopped"])
    bank.log.clear()
    running.revoke()
    assert bank.ran() == "a"


@pytest.mark.long_variants
@pytest.mark.parametrize("ending", ["retry", "replace", "canvas", "undo"])
@pytest.mark.parametrize("first", [{}, {"task_id": "first"}], ids=["merged", "unmerged"])
def test_a_call_keeps_the_key_until_whatever_continues_it_has_ended(bank, first, ending):
    slow = bank.task("slow", bank.work)

    def begin(task, account, name):
        if name != "a" or task.request.retries:
            return bank.work(task, account, name)
        task.step.sleep("first", "10m")
        if ending == "retry":
            raise task.retry(countdown=600)
        if ending == "undo":
            task.step.add_undo("back", sync.si(account, "u"))
            raise LookupError
        rest = slow.si(account, name)
        return task.replace(rest | bank.other.si() if ending == "canvas" else rest)

    sync = bank.task("begin", begin, throws=(LookupError,), **EXCLUSIVE)
    sync.apply_async((1, "a"), **first)
    bank.kit.run_for("1m")
    sync.apply_async((1, "b"), task_id="b")
    bank.kit.run_for("30m")
    sync.apply_async((1, "c"), task_id="c")
    assert sync.delay(1, "d").duplicate == (not first)
    names = bank.ran()
    assert names[:2] + "".join(sorted(names[2:])) == ("u" if ending == "undo" else "a") + ("bcd" if first else "bc")


def test_a_call_that_an_operator_retries_waits_for_the_key(bank):
    broken = [True]

    def work(task, *args):
        if broken:
            raise LookupError(broken.pop())
        bank.work(task, *args)

    sync = bank.task("fragile", work, **EXCLUSIVE)
    failed = sync.delay(1, "b")
    bank.kit.run_for("1m")
    sync.apply_async((1, "a"), task_id="a")
    bank.kit.run_for("1m")
    assert bank.app.outbox.find_tasks(failed.id).change("retry", by="test", why="test").settled
    assert bank.ran() == "ab"


@pytest.mark.long_variants
@pytest.mark.parametrize("way", ["directly", "through another", "replacement"])
def test_a_call_fails_if_the_task_with_its_key_waits_for_it(bank, way):
    def outer(task, account):
        if way == "replacement":
            return task.replace(sync.si(account) | bank.other.si())
        return task.step.call("again", sync.si(account) if way == "directly" else bank.caller.si(sync.si(account)))

    sync = bank.task("outer", outer, **EXCLUSIVE)
    result = sync.delay(1)
    bank.kit.run_for("1m")
    with pytest.raises(OutboxError, match=r"task bank\.outer: a task that waits for this call has its unique key"):
        result.get(0.1)


@pytest.mark.parametrize("options", [{}, {"task_id": "b"}], ids=["merged", "unmerged"])
def test_a_call_that_a_task_makes_to_itself_runs_afterwards(bank, options):
    def work(task, account, name):
        if name == "a":
            task.step.call("next", sync.si(account, "b").set(**options), wait=False)
        bank.work(task, account, name)

    sync = bank.task("repeating", work, **EXCLUSIVE)
    sync.delay(1, "a")
    assert bank.ran() == "ab"


def test_a_unique_task_cannot_be_replaced_by_one_that_needs_another_key(bank):
    result = bank.task("outer", lambda task, account: task.replace(bank.sync.si(account)), **EXCLUSIVE).delay(1)
    bank.kit.run_for("1m")
    with pytest.raises(InvalidInputError, match=r"task bank\.sync needs its own unique key"):
        result.get(0.1)


def test_a_signal_to_a_signature_reaches_the_call_that_has_the_key(bank):
    cart = bank.task("cart", lambda task, _account: task.step.wait_for("item"), **EXCLUSIVE)
    first = cart.apply_async((1,), task_id="z")
    bank.kit.run_for("1m")
    second = cart.delay(1)
    for item in ("tea", "milk"):
        bank.kit.run_for("1m")
        bank.app.outbox.signal(cart.s(1), "item", item)
    bank.kit.run_for("1m")
    assert (first.state, second.state) == ("SUCCESS", "SUCCESS")
    assert (first.get(0.1), second.get(0.1)) == ("tea", "milk")


@pytest.mark.long_variants
@pytest.mark.parametrize(
    "options",
    [
        {"ordering_key": lambda account, *_: account},
        {"concurrency": 1},
        {"limit": Limit("turns", concurrency=1, until="finished")},
    ],
)
def test_calls_also_take_turns_under_an_ordering_key_or_a_limit(bank, options):
    sync = bank.task("limited", bank.work, **EXCLUSIVE, **options)
    sync.apply_async((1, "a"), deadline="1d")
    sync.delay(1, "b")
    bank.caller.delay(sync.si(1, "c"))
    assert sorted(bank.ran()) == list("abc")


def test_a_batch_has_one_call_of_each_key(bank):
    sizes = []
    sync = bank.task("batched", lambda _task, calls: sizes.append(len(calls)), batch=Batch(size=3, wait=1), **EXCLUSIVE)
    group(sync.s(1), sync.s(1), sync.s(2)).delay()
    bank.kit.run_to_the_end()
    assert sizes == [2, 1]


def test_a_call_fails_if_its_key_function_does(bank):
    sync = bank.task("keyless", bank.work, unique_key=lambda account: account["id"], unique_until="finished")
    sync.apply_async(({},), task_id="a")
    bank.kit.run_for("1m")
    bank.kit.assert_dead(sync, says="its key function raised KeyError")


@pytest.fixture
def shop(app_settings):
    with services(app_settings) as start:
        yield start()


def test_calls_by_name_that_are_not_merged_take_turns_with_the_others(shop):
    def book(self, account, number):
        self.step.run("book", shop.runs.append, (account, number))
        self.step.wait_for("paid")

    shop.app.task(name="shop.book", bind=True, shared=False, **EXCLUSIVE)(book)
    first = shop.call("a", 1, task_id="first")
    shop.work()
    shop.call("a", 2, task_id="second")
    shop.call("a", 3)
    shop.work()
    assert shop.runs == [("a", 1)]
    shop.outbox.signal(first.id, "paid")
    shop.work()
    assert len(shop.runs) == 2


@pytest.mark.long
def test_concurrent_senders_and_workers_never_run_two_calls_of_a_key_together(shop):
    log = []
    is_over = threading.Event()

    @shop.app.task(name="shop.sync", shared=False, **EXCLUSIVE)
    def sync(_account, name):
        log.append(name)
        time.sleep(0.02)
        log.append(name)

    def work():
        while not is_over.wait(0.005):
            shop.work()

    def send(sender):
        results = []
        for number in range(12):
            name = f"{sender}-{number}"
            results.append(sync.apply_async((1, name), **({"task_id": name} if number % 3 == 0 else {})))
            time.sleep(0.08)
        return results

    with ThreadPoolExecutor(5) as pool:
        workers = [pool.submit(work) for _ in range(3)]
        try:
            task_ids = {result.id for results in pool.map(send, "ab") for result in results}
            wait_until(lambda: not shop.effects.count_documents({"state": {"$ne": "done"}}), 20)
        finally:
            is_over.set()
    assert [worker.result() for worker in workers] == [None] * 3
    assert log[::2] == log[1::2]
    assert len(log) == 2 * len(task_ids)
