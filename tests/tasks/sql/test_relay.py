"""The relay stores each row once, in order, and with every option of its call."""

import threading
from contextlib import closing, contextmanager
from datetime import UTC, datetime, timedelta

import psycopg
import pytest
from celery import Celery, chord, group
from celery.exceptions import ChordError

from outbox_core import DurableTask, install
from outbox_core.errors import ConfigurationError, EffectNotFoundError, UnreachableError
from outbox_core.settings import Settings
from outbox_core.tasks.sql import relay
from outbox_core.tasks.sql.relay import Relay
from tests.tasks.sql.relaying import committed, crash_after_storing, failed, listener, run_once

pytestmark = [pytest.mark.quick, pytest.mark.promise("T15")]
long = pytest.mark.long

CANVASES = {
    "plain": (lambda f: f.value.s(1), [1]),
    "chosen id": (lambda f: f.value.s(1).set(task_id="mine"), [1]),
    "chain": (lambda f: f.value.s(1) | f.plain.s(2) | f.value.s(3), [1, 2, 3]),
    "group": (lambda f: group(f.value.s(1), f.plain.s(2)), [1, 2]),
    "chord": (lambda f: chord([f.value.s(1), f.value.s(2)], f.value.si(3)), [1, 2, 3]),
    "mixed chord": (lambda f: chord([f.plain.s(1), f.value.s(2) | f.plain.s(3)], f.value.si(4)), [1, 2, 3, 4]),
    "empty chord": (lambda f: chord([], f.value.si(1)), [1]),
    "replaced member": (lambda f: chord([f.become.s(f.value.s(1) | f.value.s(2))], f.value.si(3)), [1, 2, 3]),
    "failed chord": (lambda f: chord([f.value.s(1), f.value.s("down")], f.value.si(2).on_error(f.value.si(9))), [1, 9]),
}


@pytest.mark.long
@pytest.mark.parametrize("kind", [pytest.param(kind, marks=() if kind == "chord" else long) for kind in CANVASES])
def test_a_row_that_is_moved_again_at_every_stage_runs_once(flows, connection, kind):
    build, expected = CANVASES[kind]
    flows.broken.add("down")
    with committed(flows, connection):
        build(flows).delay()
    crash_after_storing(flows)
    while run_once(flows) or flows._run_messages():
        crash_after_storing(flows)
    flows.work()
    assert sorted(flows.ran("value")) == expected
    assert flows.unfinished() == ({"failed": 1} if kind == "failed chord" else {})
    assert flows.app.outbox.postgres.calls.backlog().rows == 0


@pytest.mark.long
def test_signals_that_are_moved_again_arrive_once_and_in_order(flows, connection):
    with committed(flows, connection):
        result = listener(flows, 3).delay()
        for number in range(3):
            flows.app.outbox.signal(result.id, "note", number)
    crash_after_storing(flows)
    while run_once(flows):
        crash_after_storing(flows)
    flows.work()
    assert (flows.result(result), flows.unfinished()) == ([0, 1, 2], {})


def test_a_signal_that_its_task_did_not_wait_for_is_no_dead_letter_when_moved_again(flows, connection):
    with committed(flows, connection):
        flows.app.outbox.signal(flows.value.delay(1).id, "note")
    crash_after_storing(flows)
    while run_once(flows):
        pass
    flows.work()
    assert flows.unfinished() == {}


@long
def test_order_holds_across_batches_and_relays(flows, connection, monkeypatch):
    monkeypatch.setattr(relay, "BATCH", 3)
    outbox = flows.app.outbox
    with committed(flows, connection):
        result = listener(flows, 20).delay()
        for number in range(20):
            flows.value.apply_async((number,), ordering_key="k")
            outbox.signal(result.id, "note", number)

    def move_all():
        own = Relay(outbox.postgres.calls, outbox.store, outbox.runtime)
        while outbox.postgres.calls.backlog().rows:
            own.move()

    threads = [threading.Thread(target=move_all) for _ in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    flows.work()
    assert flows.ran("value") == flows.result(result) == list(range(20))


@long
@pytest.mark.parametrize("finished", [False, True])
def test_a_frozen_relay_that_wakes_without_its_lock_changes_nothing(flows, connection, admin, finished):
    outbox = flows.app.outbox
    listen = listener(flows, 2)
    with committed(flows, connection):
        result = listen.delay()
        flows.value.apply_async((0,), ordering_key="k")
        outbox.signal(result.id, "note", 0)

    class Frozen:
        @contextmanager
        def taken(self, limit, without):
            with outbox.postgres.calls.taken(limit, without) as rows:
                assert flows.relay.move() == 0
                admin.execute("SELECT pg_terminate_backend(pid, 5000) FROM pg_locks WHERE locktype = 'advisory'")
                with committed(flows, connection):
                    flows.value.apply_async((1,), ordering_key="k")
                    outbox.signal(result.id, "note", 1)
                assert flows.relay.move() == 5
                if finished:
                    flows.work()
                yield rows

    with pytest.raises(relay.TransientError, match="PostgreSQL"):
        Relay(Frozen(), outbox.store, outbox.runtime).move()
    flows.work()
    assert flows.ran("value") == flows.result(result) == [0, 1]
    assert flows.unfinished() == {}


def test_a_row_that_commits_late_with_a_lower_id_is_moved(flows, connection, server):
    with psycopg.connect(server.url) as other, committed(flows, other):
        flows.value.delay("slow")
        with committed(flows, connection):
            flows.value.delay("quick")
        flows.work()
    flows.work()
    assert flows.ran("value") == ["quick", "slow"]


def test_times_are_measured_from_the_call(flows, connection, admin):
    now = datetime.now(UTC).replace(microsecond=0)
    with committed(flows, connection):
        flows.value.apply_async(("due",), countdown=3000, expires=4000)
        later = flows.value.apply_async(("later",), countdown=7200)
        at = flows.value.apply_async(("at",), eta=now + timedelta(days=1))
        expired = flows.value.apply_async(("expired",), expires=3000)
    admin.execute("UPDATE outbox.calls SET created_at = created_at - interval '1 hour'")
    flows.work()
    assert (flows.ran("value"), flows.row(expired)["outcome"]) == (["due"], "expired")
    assert abs(flows.row(later)["not_before"] - now - timedelta(hours=1)) < timedelta(minutes=1)
    assert flows.row(at)["not_before"] == now + timedelta(days=1)


@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_a_relayed_call_is_stored_as_a_direct_one_is(flows, connection, serializer):
    outbox = flows.app.outbox
    options = {
        "priority": 3,
        "queue": "slow",
        "headers": {"région": "é\0"},
        "link": flows.value.s(),
        "link_error": flows.errback.s(),
        "time_limit": 9,
        "soft_time_limit": 8,
        "serializer": serializer,
        "argsrepr": "(hidden)",
        "retries": 2,
    }
    flows.value.apply_async(("☃",), task_id="direct", tenant="acme", **options)
    with committed(flows, connection):
        for tenant in ("acme", "zeta"):
            flows.value.apply_async(("☃",), task_id="relayed", tenant=tenant, **options)
    assert flows.relay.move() == 2
    own = {"_id", "tenant_id", "event_id", "not_before", "created_at", "updated_at"}
    direct, *relayed = (
        {name: value for name, value in outbox.effect(key).items() if name not in own}
        for key in ("acme|#task|direct", "acme|#task|relayed", "zeta|#task|relayed")
    )
    assert relayed == [{**direct, "keeps_id": True}] * 2


def test_the_first_of_two_calls_with_one_id_runs_and_a_chord_with_the_second_fails(flows, connection):
    with committed(flows, connection):
        flows.value.apply_async((1,), task_id="one")
        flows.value.apply_async((2,), task_id="one")
        body = chord([flows.value.s(3).set(task_id="one")], flows.total.s()).delay()
    flows.work()
    assert flows.ran("value") == [1]
    with pytest.raises(ChordError, match="stored already"):
        flows.result(body)


def test_a_call_can_be_revoked_before_or_during_its_move(flows, connection, monkeypatch):
    with committed(flows, connection):
        before, during, _kept = (flows.value.delay(number) for number in range(3))
    flows.app.outbox.revoke(before.id)
    write = relay._write

    def write_then_revoke(*args):
        added = write(*args)
        assert flows.app.outbox.revoke(during.id) == []
        return added

    monkeypatch.setattr(relay, "_write", write_then_revoke)
    flows.work()
    assert flows.ran("value") == [2]


def test_a_direct_signal_follows_its_task_and_earlier_signals(flows, connection):
    outbox = flows.app.outbox
    listen = listener(flows, 4)
    with committed(flows, connection):
        result = listen.delay()
    outbox.signal(result.id, "note", 0)
    flows.work()
    outbox.signal(result.id, "note", 1)
    assert outbox.postgres.calls.backlog().rows == 0
    with committed(flows, connection):
        outbox.signal(result.id, "note", 2)
        flows.value.delay({"task_id": "unknown", "bot_id": "value"})
    outbox.signal(result.id, "note", 3)
    with pytest.raises(EffectNotFoundError):
        outbox.signal("unknown", "note")
    flows.work()
    assert flows.result(result) == [0, 1, 2, 3]


def test_a_direct_signal_does_not_need_postgresql(flows, admin, monkeypatch):
    outbox = flows.app.outbox
    result = listener(flows, 2).delay()
    admin.execute("DROP TABLE outbox.calls")
    outbox.signal(result.id, "note", 0)
    with pytest.raises(EffectNotFoundError):
        outbox.signal("unknown", "note")

    def down(*_):
        raise UnreachableError("down")

    monkeypatch.setattr(type(outbox.postgres.calls), "contains", down)
    outbox.signal(result.id, "note", 1)
    with pytest.raises(UnreachableError):
        outbox.signal("unknown", "note")
    run_once(flows)
    assert flows.result(result) == [0, 1]


def test_a_process_without_mongodb_sends_through_the_table(flows, server, admin):
    listener(flows, 1)
    sender = Celery("sender", broker="memory://", task_cls=DurableTask, set_as_current=False)
    with closing(install(sender, Settings(postgres_url=server.url))) as outbox:
        result = sender.send_task("listen", durable=True)
        outbox.signal(result.id, "note", "hello")
        with outbox.batch():
            for number in range(3):
                sender.send_task("value", (number,), durable=True, ordering_key="k")
        flows.work()
        assert (flows.result(result), flows.ran("value")) == (["hello"], [0, 1, 2])
        admin.execute("DROP TABLE outbox.calls")
        with pytest.raises(ConfigurationError, match=r"no table outbox\.calls"):
            sender.send_task("value", (1,), durable=True)


@long
def test_large_rows_fit_the_embedded_servers_cache(flows, connection):
    text = "x" * 200_000
    with committed(flows, connection):
        chord([flows.value.s(text, number) for number in range(45)], flows.total.s()).delay()
        for number in range(60):
            flows.value.delay(text, number)
    flows.work()
    assert (len(flows.ran("value")), flows.ran("total"), failed(flows)) == (105, [list(range(45))], [])
