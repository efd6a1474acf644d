"""Observers survive poison events, stale replays and second processes, and followers see everything, on each store."""

import threading
from contextlib import ExitStack, closing, suppress
from datetime import timedelta
from itertools import count
from types import SimpleNamespace

import pytest

from outbox_core import LifecycleConsumer, Observer, Outbox, Start
from outbox_core.common.limits import Limits
from outbox_core.engine.run.running import current_tenant
from outbox_core.observers.consumers import Poll
from outbox_core.observers.delivery import ConsumerPoll
from outbox_core.observers.observers import observers
from outbox_core.settings import Settings
from outbox_core.testing import OutboxTest
from tests.harness.surroundings import as_observed
from tests.observers.postgres.deployment import Deployment, postgres_server
from tests.waiting import wait_until

RARE_POLLS = Limits(consumer_poll=timedelta(minutes=10), consumer_idle_cap=timedelta(minutes=10))


@pytest.fixture(scope="module")
def server():
    with postgres_server() as started:
        yield started


def delete_cards(outbox, *ids, tenant="acme"):
    boards = outbox.boards(tenant)
    boards.create_board("bugs", ["todo"])
    for card_id in ids:
        boards.create_card("bugs", "A card", card_id=card_id, event_id=card_id)
        boards.delete_card(card_id)


@pytest.fixture(params=["cards", "rows"])
def site(request, mongo_server):
    """`outbox` is not the one that writes, and polls rarely, so only the store's notifications wake it."""
    with ExitStack() as stack:
        if request.param == "rows":
            pg = Deployment(request.getfixturevalue("server"), stack)

            def restore(row_id):
                with pg.admin.transaction():
                    pg.outbox.rows("acme").restore(row_id, connection=pg.admin)

            def expire():
                pg.sql("UPDATE outbox.consumers SET lease_until = now() - interval '1s' WHERE lease_owner <> ''")

            yield SimpleNamespace(outbox=pg.open(limits=RARE_POLLS), delete=pg.delete, restore=restore, expire=expire)
            return
        database = request.getfixturevalue("mongo_harness").database
        settings = Settings(mongo_url=mongo_server.url, mongo_db=database.name, limits=RARE_POLLS)
        writer, outbox = (stack.enter_context(closing(Outbox.from_settings(settings))) for _ in range(2))
        expired = [{"$set": {"lease_until": {"$subtract": ["$$NOW", 1_000]}}}]
        yield SimpleNamespace(
            outbox=outbox,
            delete=lambda *ids, **where: delete_cards(writer, *ids, **where),
            restore=writer.boards("acme").restore_card,
            expire=lambda: database.lifecycle_consumer_cursors.update_many({"lease_owner": {"$ne": ""}}, expired),
        )


def consumer(site, function, **options):
    observer = Observer(consumer_id="cache", function=function, start=Start.BEGINNING, **options)
    return LifecycleConsumer(site.outbox, "acme", observer)


class KilledError(BaseException):
    pass


@pytest.fixture
def restarted(site, monkeypatch):
    """Poll as a series of processes. One whose observer raises KilledError writes nothing more."""
    numbers = count()

    def reraise(error):
        if isinstance(error, KilledError):
            killed.append(error)
            raise error

    killed = []
    release = ConsumerPoll.release
    monkeypatch.setattr(ConsumerPoll, "release", lambda *args: killed or release(*args))
    monkeypatch.setattr("outbox_core.observers.poll.owner_name", lambda _: f"process {next(numbers)}")
    for module in ("poll", "delivery"):
        monkeypatch.setattr(f"outbox_core.observers.{module}.reraise_shutdown", reraise)

    def run(one):
        for _ in range(30):
            killed.clear()
            with suppress(KilledError):
                if one.poll_once().poll is Poll.IDLE:
                    return
            site.expire()
        pytest.fail("the stream is still blocked")

    return run


@pytest.mark.promise("L26")
@pytest.mark.parametrize("options", [{}, {"idempotent": True}, {"transactional": True}])
def test_only_the_event_that_kills_its_observer_is_dead_lettered_and_its_replay_blocks_nothing(
    site, restarted, options
):
    attempts = {}

    def observe(observation):
        attempts.setdefault(observation.event.task_id, []).append(observation.attempt)
        if observation.event.task_id == "huge":
            raise KilledError

    site.delete("before", "huge", "after")
    restarted(consumer(site, observe, **options))
    consumers = site.outbox.consumers("acme")
    (letter,) = consumers.letters()
    assert (letter.event.task_id, letter.failure_class) == ("huge", "WorkerLostError")
    assert (attempts["huge"][-10:], attempts["after"]) == (list(range(1, 11)), [1])
    assert max(attempts["before"]) <= 2
    consumers.replay("cache", letter.event_id)
    restarted(consumer(site, observe, **options))
    assert (consumers.letters()[0].state, consumers.get("cache").failing) == ("unresolved", None)


@pytest.mark.promise("L26")
@pytest.mark.parametrize("is_deleted_again", [True, False])
def test_a_replayed_restore_does_not_undo_a_later_deletion(site, restarted, is_deleted_again):
    seen = []

    def observe(observation):
        if observation.event.event_type == "task:restored" and not observation.replayed:
            raise KilledError
        seen.append(observation.event.event_type)

    site.delete("c1")
    site.restore("c1")
    if is_deleted_again:
        site.delete("c1")
    restarted(consumer(site, observe))
    consumers = site.outbox.consumers("acme")
    consumers.replay("cache", consumers.letters()[0].event_id)
    restarted(consumer(site, observe))
    assert seen == ["task:deleted" if is_deleted_again else "task:restored"]
    assert consumers.letters()[0].state == "resolved"


@pytest.mark.promise("L07")
def test_a_second_consumer_stands_by_and_an_idle_lease_that_expires_is_no_attempt(site):
    first, second = [], []
    standby = consumer(site, second.append)
    consumers = site.outbox.consumers("acme")
    with consumer(site, first.append):
        for number in range(1, 4):
            site.delete(f"c{number}")
            wait_until(lambda: len(first) == number and consumers.get("cache").lease_owner.endswith(":idle"))  # noqa: B023
        store = site.outbox.lifecycle.tenant("acme")
        assert as_observed(store).consumers.lease("cache", "another", timedelta(seconds=15)) is None
    assert as_observed(store).consumers.lease("cache", "killed:idle", timedelta(seconds=15))
    site.delete("c4")
    assert standby.poll_once().poll is Poll.BUSY
    site.expire()
    standby.poll_once()
    assert [(one.event.task_id, one.attempt) for one in second] == [("c4", 1)]


@pytest.mark.promise("L27")
def test_each_follower_sees_every_deletion_in_one_thread_and_nothing_is_stored(site):
    site.delete("earlier")
    seen = [[], []]
    threads = set()
    with ExitStack() as stack:
        for own in seen:

            def observe(observation, own=own):
                threads.add(threading.current_thread())
                own.append((observation.event.task_id, current_tenant.get()))

            stack.enter_context(site.outbox.follow("acme", observe, reconcile=lambda _, own=own: own.append("start")))
        assert seen == [["start"]] * 2
        site.delete("foreign", tenant="apex")
        for number in (1, 2):
            site.delete(f"c{number}")
            wait_until(lambda: all(len(own) > number for own in seen))  # noqa: B023
    assert seen == [["start", ("c1", "acme"), ("c2", "acme")]] * 2
    assert (len(threads), list(site.outbox.consumers("acme").all())) == (1, [])


@pytest.mark.promise("L27")
def test_a_follower_reconciles_after_an_exception_and_after_missed_events():
    kit = OutboxTest(bots={})
    reasons = []

    def observe(observation):
        reasons.append(observation.event.task_id)
        if observation.event.task_id == "bad":
            raise OSError

    with kit.outbox.follow("acme", observe, reconcile=lambda current: reasons.append(current.why)):
        delete_cards(kit.outbox, "bad")
        kit.drain_and_run_all()
        with kit.outbox._own_followers._followers[0]._calling:
            delete_cards(kit.outbox, "pruned")
            kit.advance("1h")
            as_observed(kit.outbox.tenant("acme")).stream.prune(2, timedelta(0), 10)
        kit.drain_and_run_all()
        delete_cards(kit.outbox, "good")
        kit.drain_and_run_all()
    missed = "events after 1 are gone or cannot be read"
    assert reasons == ["it has started", "bad", "observe raised an exception at event 1", missed, "good"]


@pytest.fixture
def tenants_seen(monkeypatch):
    seen = []

    def observe(observation):
        if observation.event.task_id == "flaky" and observation.attempt == 1:
            raise OSError
        seen.append(current_tenant.get())

    observer = Observer(consumer_id="index", function=observe, start=Start.BEGINNING, all_tenants=True)
    monkeypatch.setattr(observers, "_handlers", {"index": observer})
    return seen


@pytest.mark.promise("L28")
def test_an_observer_of_all_tenants_is_registered_when_woken_or_by_a_tick_unless_retired(site, tenants_seen):
    tenants = ("woken", "missed", "retired")
    for tenant in tenants:
        site.delete("c1", tenant=tenant)
    site.outbox.consumers("retired").register("index", start="beginning")
    site.outbox.consumers("retired").retire("index")
    for tenant in ("woken", "retired"):
        site.outbox.wake_consumers(tenant)
    assert list(site.outbox.lifecycle.maintenance.tenants_without("index", 10)) == ["missed"]
    site.outbox.consumers_tick()
    for tenant in tenants:
        site.outbox.poll_consumer(tenant, "index")
    assert tenants_seen == ["woken", "missed"]


@pytest.mark.promise("L28")
def test_the_kit_runs_and_retries_an_observer_of_all_tenants(tenants_seen):
    kit = OutboxTest(bots={})
    delete_cards(kit.outbox, "flaky")
    delete_cards(kit.outbox, "c1", tenant="apex")
    kit.run_to_the_end()
    assert tenants_seen == ["apex", "acme"]
