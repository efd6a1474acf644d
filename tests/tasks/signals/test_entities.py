"""`outbox.signal` and `outbox.ask` with the signature of a unique task in place of an id."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from uuid import uuid4

import pytest
from celery import group

from outbox_core import InvalidInputError, NoReplyYetError, install
from outbox_core.engine.store.effects import MongoEffectStore
from outbox_core.errors import ContentionError
from outbox_core.events.transaction import run_in_transaction
from outbox_core.tasks.signals import routes
from tests.tasks.flows import Flows
from tests.waiting import wait_until
from tests.workflows.releases import OPERATOR

pytestmark = pytest.mark.promise("T13")


class Carts:
    """A cart handles its signals, and ends once it has been idle for `timeout`. `handled` has each call's values."""

    def __init__(self, flows, timeout="1h", linger=None):
        self.flows = flows
        self.outbox = install(flows.app)
        self.handled = {}

        def cart(task, _cart_id):
            while signal := task.step.receive("next", ["add", "restart"], timeout=timeout, close=True):
                if signal.name == "restart":
                    raise task.replace(task.s(_cart_id))
                task.step.run("add", add, task.request.id, signal.value)
                task.step.reply(signal, len(self.handled[task.request.id]))
            if linger:
                task.step.sleep("linger", linger)

        def add(task_id, value):
            flows.do(value)
            self.handled.setdefault(task_id, []).append(value)

        self.task = flows.flow(cart, unique_key=lambda cart_id: cart_id, unique_until="finished")

    def add(self, value, cart_id="ann", **options):
        return self.outbox.signal(self.task.s(cart_id), "add", value, **options)

    def add_in_transaction(self, *values, **options):
        tenant = self.outbox.tenant("default")
        run_in_transaction(tenant, self.outbox.runtime, lambda _: [self.add(value, **options) for value in values])

    def work(self):
        """Run what is due, and return the values of each call. Only one call of an ordering key is due at a time."""
        for _ in range(5):
            self.flows.work()
        return list(self.handled.values())

    def change(self, action):
        self.outbox.find_tasks(name=self.task.name, state="failed").change(action, **OPERATOR)


@pytest.fixture
def carts(flows):
    return Carts(flows)


def test_a_signal_starts_its_entity_and_later_ones_reach_the_same_call(carts):
    key = uuid4()
    assert [carts.add("tea", key), carts.add("ink", "bob"), carts.add("jam", key)] == [True] * 3
    carts.work()
    carts.outbox.signal(carts.task.s(key), "restart")
    carts.add("rye", key)
    assert sorted(carts.work()) == [["ink"], ["tea", "jam", "rye"]]


def test_a_call_has_its_first_signal_from_the_start(flows):
    carts = Carts(flows, timeout=0)
    for value in ("tea", "jam"):
        carts.add(value)
        carts.work()
    assert carts.work() == [["tea"], ["jam"]]


def test_a_signal_reaches_a_call_that_delay_has_started(carts):
    started = carts.task.delay("ann")
    carts.add("tea")
    carts.work()
    assert carts.handled == {started.id: ["tea"]}


def test_each_tenant_has_its_own_entity(carts):
    for tenant, signal_id in [("acme", 1), ("globex", 1), ("acme", 2)]:
        carts.add(tenant, tenant=tenant, signal_id=signal_id)
        carts.flows.work(tenant)
    assert carts.work() == [["acme", "acme"], ["globex"]]


@pytest.mark.parametrize("send", [Carts.add, Carts.add_in_transaction])
def test_a_repeated_id_starts_no_call_after_the_first_has_ended(flows, send):
    carts = Carts(flows, timeout=0)
    for signal_id in ("first", "second", "first"):
        send(carts, signal_id, signal_id=signal_id)
        carts.work()
    assert carts.work() == [["first"], ["second"]]


@pytest.mark.parametrize("conflicts", [0, 1])
@pytest.mark.parametrize(("value", "is_accepted"), [("tea", True), ("jam", False)])
def test_a_sender_that_loses_the_race_to_start_a_call_learns_whether_its_signal_was_kept(
    carts, monkeypatch, conflicts, value, is_accepted
):
    enqueue_tasks, enqueue = routes.enqueue_tasks, MongoEffectStore.enqueue
    errors = [ContentionError("write conflict")] * conflicts

    def conflict(*args, **options):
        if errors:
            raise errors.pop()
        return enqueue(*args, **options)

    def lose(*args):
        monkeypatch.setattr(routes, "enqueue_tasks", enqueue_tasks)
        assert carts.add("tea", signal_id="order") is True
        monkeypatch.setattr(MongoEffectStore, "enqueue", conflict)
        return enqueue_tasks(*args)

    monkeypatch.setattr(routes, "enqueue_tasks", lose)
    assert carts.add(value, signal_id="order") is is_accepted
    assert not errors
    assert carts.work() == [["tea"]]


def test_signals_of_a_transaction_count_after_its_commit_and_keep_their_order(carts):
    def rolled_back(_transaction):
        carts.add("oil")
        raise KeyError

    with suppress(KeyError):
        run_in_transaction(carts.outbox.tenant("default"), carts.outbox.runtime, rolled_back)
    carts.add_in_transaction("tea", "jam")
    assert carts.add("rye") is None
    assert carts.work() == [["tea", "jam", "rye"]]


def test_a_committed_signal_holds_back_a_timeout(timed, kit):
    def renewal(task):
        return getattr(task.step.receive("next", "cancel", timeout=0), "name", "charged")

    task = timed.flow(renewal, unique_key="ann", unique_until="finished")
    outbox = timed.app.outbox
    result = task.delay()
    run_in_transaction(outbox.tenant("default"), outbox.runtime, lambda _: outbox.signal(task.s(), "cancel"))
    kit.run_to_the_end()
    assert timed.result(result) == "cancel"


def test_a_signal_counts_from_its_transaction_although_it_is_delivered_after_the_timeout(timed, kit):
    def renewal(task):
        return getattr(task.step.receive("next", "cancel", timeout="1h"), "name", "charged")

    task = timed.flow(renewal, unique_key="ann", unique_until="finished")
    outbox = timed.app.outbox
    result = task.delay()
    timed.work()
    run_in_transaction(outbox.tenant("default"), outbox.runtime, lambda _: outbox.signal(task.s(), "cancel"))
    kit.advance("2h")
    kit.run_to_the_end()
    assert timed.result(result) == "cancel"


def test_operators_do_not_see_the_value_of_a_waiting_signal(carts, cli):
    carts.add_in_transaction("hunter2")
    (waiting,) = carts.outbox.find_tasks(name="outbox.signal_entity")
    shown = cli("tasks", "show", waiting.task_id) + str(cli("tasks", "show", waiting.task_id, "--json"))
    assert '"add"' in shown
    assert "hunter2" not in shown


def test_operators_do_not_see_the_secrets_in_replies(flows, cli):
    def account(task):
        task.step.reply(task.step.receive("next", ["get_token"]), "s3cr3t-reply")
        signal = task.step.receive("next", ["set_password"])
        task.step.reply(signal, error=f"{signal.value} is too weak")
        task.step.run("complain", str, f"refused {signal.value}")

    result = flows.flow(account).delay()
    flows.app.outbox.signal(result.id, "get_token")
    flows.app.outbox.signal(result.id, "set_password", "hunter2-hunter2")
    flows.work()
    shown = cli("tasks", "show", result.id) + str(cli("tasks", "show", result.id, "--json"))
    assert "complain" in shown
    assert "s3cr3t" not in shown
    assert "hunter2" not in shown


def test_signals_wait_in_order_for_a_call_that_has_closed_its_inbox(timed, kit):
    carts = Carts(timed, timeout=0, linger="1m")
    carts.add("tea")
    carts.work()
    assert carts.add("jam") is None
    with pytest.raises(NoReplyYetError) as waiting:
        carts.outbox.ask(carts.task.s("ann"), "add", "rye")
    assert (waiting.value.task_id, carts.work()) == ("", [["tea"]])
    kit.run_to_the_end()
    assert timed.ran("value") == ["tea", "jam", "rye"]
    assert carts.outbox.ask(carts.task.s("ann"), "add", "rye", signal_id=waiting.value.signal_id) in {1, 2}
    assert timed.ran("value") == ["tea", "jam", "rye"]


def test_a_failed_entity_keeps_its_signals_and_its_key(carts):
    carts.flows.broken.add("oil")
    carts.add("oil")
    carts.work()
    carts.outbox.store.database["unique_keys"].delete_many({})  # It expires after a week.
    assert carts.task.delay("ann").duplicate
    carts.add("salt")
    assert carts.work() == []
    carts.flows.broken.clear()
    carts.change("retry")
    carts.add("tea")
    assert carts.task.delay("ann").duplicate
    assert carts.work() == [["oil", "salt", "tea"]]


def test_a_new_call_starts_once_the_failed_one_is_cancelled_and_takes_what_that_has_not_read(carts, caplog):
    carts.flows.broken.add("oil")
    for value in ("oil", "tea"):
        carts.add(value, signal_id=value)
    carts.work()
    carts.change("cancel")
    assert "without reading 1 of its signals" in caplog.text
    for value in ("oil", "tea"):
        carts.add(value, signal_id=value)
    assert carts.work() == [["tea"]]


def test_an_ask_says_that_its_call_has_failed(timed):
    carts = Carts(timed)
    timed.broken.add("oil")
    with pytest.raises(NoReplyYetError, match="has failed"):
        carts.outbox.ask(carts.task.s("ann"), "add", "oil")


def test_an_ask_gets_its_reply_again_after_the_call_has_ended(timed, kit):
    carts = Carts(timed)
    ann = carts.task.s("ann")
    assert [carts.outbox.ask(ann, "add", value, signal_id=value) for value in ("tea", "jam")] == [1, 2]
    kit.run_for("2h")
    assert carts.outbox.ask(ann, "add", "jam", signal_id="jam") == 2
    assert carts.outbox.ask(ann, "add", "rye") == 1


def test_an_unanswered_ask_names_its_call(timed):
    carts = Carts(timed)
    with pytest.raises(NoReplyYetError) as waiting:
        carts.outbox.ask(carts.task.s("ann"), "unheard")
    assert carts.outbox.task(waiting.value.task_id).task.state == "suspended"


def test_an_entity_cannot_ask_itself(timed):
    def vain(task):
        task.step.run("ask", timed.app.outbox.ask, task.s(), "mirror")

    result = timed.flow(vain, unique_key="one", unique_until="finished").delay()
    timed.work()
    assert "cannot ask its own call" in timed.row(result)["last_error"]


def test_a_workflow_signals_an_entity_once(timed, kit):
    carts = Carts(timed)

    def shopper(task):
        carts.add("tea")
        task.step.sleep("think", 60)
        task.step.run("more", carts.add, "jam")
        task.step.sleep("think", 60)

    timed.flow(shopper).delay()
    kit.run_to_the_end()
    assert carts.work() == [["tea", "jam"]]


@pytest.mark.parametrize(
    "signature",
    [
        lambda carts: carts.flows.value.s("tea"),
        lambda carts: carts.flows.plain.s("tea"),
        lambda carts: carts.task,
        lambda carts: carts.task.s(None),
        lambda carts: carts.task.s("ann").set(unique_until="started"),
        lambda carts: carts.task.s("ann").set(task_id="mine"),
        lambda carts: carts.task.s("ann" * 100_000),
        lambda carts: group(carts.task.s("ann")),
        lambda carts: carts.task.s("ann") | carts.flows.value.s(),
    ],
)
def test_any_other_signature_is_refused(timed, signature):
    carts = Carts(timed)
    with pytest.raises(InvalidInputError):
        carts.outbox.signal(signature(carts), "add", "tea")
    assert (list(carts.outbox.find_tasks()), carts.work(), timed.runs) == ([], [], [])


@pytest.mark.long
def test_racing_senders_lose_no_signal_while_the_entity_keeps_ending(app):
    flows = Flows(app)
    carts = Carts(flows, timeout=0)
    expected = [(sender, number) for sender in range(4) for number in range(25)]

    def send(sender):
        for number in range(25):
            carts.add(f"{sender} {number}")

    def handled():
        carts.work()
        return [tuple(map(int, value.split())) for value in flows.ran("value")]

    with ThreadPoolExecutor(4) as pool:
        sent = pool.map(send, range(4))
        wait_until(lambda: len(handled()) >= len(expected), 60)
        list(sent)
    assert sorted(handled(), key=lambda one: one[0]) == expected


def test_cancelling_by_tag_also_cancels_a_signal_that_would_start_a_call(carts):
    signature = carts.task.s("ann").set(tags={"customer": "ann"})
    tenant = carts.outbox.tenant("default")
    run_in_transaction(tenant, carts.outbox.runtime, lambda _: carts.outbox.signal(signature, "add", "tea"))
    carts.outbox.find_tasks(tags={"customer": "ann"}).change("cancel", **OPERATOR)
    assert carts.work() == []


def test_erasing_by_tag_reaches_the_signals_that_were_delivered(carts):
    tags = {"customer": "ann"}
    send = partial(carts.outbox.signal, carts.task.s("ann").set(tags=tags), "add", "a secret")
    carts.outbox.run_in_transaction("default", lambda _: send())
    assert carts.work() == [["a secret"]]
    assert [task.name for task in carts.outbox.find_tasks(tags=tags).page().tasks] == [carts.task.name]
    carts.outbox.find_tasks(tags=tags).change("cancel", **OPERATOR)
    carts.work()
    carts.outbox.find_tasks(tags=tags).change("erase", **OPERATOR)
    assert "a secret" not in str(list(carts.outbox.store.database["trigger_effects"].find()))


def test_a_question_that_queues_behind_committed_signals_is_shown_as_one(timed, kit, cli):
    carts = Carts(timed)
    carts.outbox.pause_tasks("outbox.signal_entity", **OPERATOR)
    carts.add_in_transaction("tea")
    with pytest.raises(NoReplyYetError):
        carts.outbox.ask(carts.task.s("ann"), "total", signal_id="asked")
    carts.outbox.resume_tasks("outbox.signal_entity", **OPERATOR)
    kit.run_for("1m")
    (cart,) = carts.outbox.find_tasks(name=carts.task.name)
    questions = cli("tasks", "show", cart.task_id, "--json")["detail"]["explanation"]["questions"]
    assert [(one["name"], one["state"], one["reply"]) for one in questions] == [
        ("total", "unread", ""),
        ("add", "answered", "1"),
    ]
