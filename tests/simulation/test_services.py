"""Simulated services that share a database, and deploys that move an event type within one of them."""

import pytest
from celery import Task, chain, chord

from outbox_core import Batch
from outbox_core.engine.model.effect import NewTask
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.telemetry.task_runs import By, Series
from outbox_core.engine.workflows.ending import ending_canvas, storing_revoked
from outbox_core.engine.workflows.steps import plain_message
from outbox_core.operations import handover
from outbox_core.operations.metrics.prometheus import exported
from outbox_core.tasks.canvas.backend import DurableBackend
from tests.simulation.workers.services import OPTIONS, Release, simulated_site

pytestmark = pytest.mark.long

OTHER_BROKER = "memory://other/5"
EVENT = {"event_id": "called", "data": {}}


class Unknown(Exception):  # noqa: N818 - the name of an exception in Google's libraries
    pass


@pytest.fixture
def site():
    with simulated_site() as site:
        yield site


def publish_spaced(site, event_type, count):
    published = []
    for _ in range(count):
        published.append(site.publish(event_type))
        site.run_for(0.2)
    return published


def store_without_queue_name(site, result):
    """Make a call look as release 0.5.0 stored it."""
    effects = site.outbox.store.database["trigger_effects"]
    queue = effects.find_one({"event_id": result.id})["queue"].removeprefix("shop")
    effects.update_one({"event_id": result.id}, {"$set": {"queue": queue or None}, "$unset": {"default_queue": ""}})


@pytest.mark.promise("E74")
@pytest.mark.parametrize("option", OPTIONS)
@pytest.mark.parametrize("change", ["split", "rename", "keep without on", "move"])
def test_each_event_runs_once_through_a_rolling_deploy_and_its_rollback(site, option, change):
    send, ship = f"send_{option}", f"ship_{option}"
    old = {"other": set(), send: {"placed", "shipped"}}
    new = {
        "split": {"other": set(), send: {"placed"}, ship: {"shipped"}},
        "rename": {"other": set(), ship: {"placed", "shipped"}},
        "keep without on": {"other": set(), send: set(), ship: {"placed", "shipped"}},
        "move": {"other": set(), send: {"placed"}, ship: {"paid", "shipped"}},
    }[change]
    if change == "move":
        old[ship] = {"paid"}
    worker = site.start(old)
    published = []
    for release, earlier, later in ((new, send, ship), (old, ship, send)):
        former, worker = worker, site.start(release)
        together = publish_spaced(site, "shipped", 8)
        site.run_for(20 if option == "ordered" else 3)
        assert list(map(site.tasks_of, together)) == [[earlier]] * 8
        former.shut_down()
        meanwhile = publish_spaced(site, "shipped", 15)
        site.run_for(3)
        afterwards = publish_spaced(site, "shipped", 3)
        site.run_for(12)
        assert list(map(site.tasks_of, afterwards)) == [[later]] * 3
        published += [*together, *meanwhile, *afterwards]
    site.run_for(120)
    assert sorted(run.event_id for run in site.runs) == sorted(published)
    assert not any(one.predecessors for one in site.outbox.subscriptions("*"))
    assert site.outbox.audit("acme").proven


@pytest.mark.promise("E74")
def test_a_renamed_task_gets_the_merged_calls_and_the_retries_of_its_former_name(site):
    old = site.start({"other": set(), "index_debounced": {"edited"}, "send": {"placed"}})
    site.start({"other": set(), "reindex_debounced": {"edited"}, "mail": {"placed"}})
    site.publish("edited")
    site.run_for(2)
    latest = site.publish("edited")
    retried = site.publish("placed", retry_in=10)
    site.run_for(2)
    site.stop(old)
    site.run_for(120)
    expected = [(retried, "send"), (retried, "mail"), (latest, "reindex_debounced")]
    assert [(run.event_id, run.task) for run in site.runs] == expected
    assert {row["state"] for row in site.simulation.rows()} == {"done"}


@pytest.mark.promise("E74")
def test_a_merged_call_is_kept_if_its_events_would_go_to_different_tasks(site):
    old = site.start({"other": set(), "index_debounced": {"edited", "paid"}})
    site.start({"other": set(), "reindex": {"edited"}, "invoice": {"paid"}})
    for event_type in ("edited", "paid"):
        site.publish(event_type)
        site.run_for(2)
    site.stop(old)
    site.run_for(30)
    assert (site.runs, unfinished(site)) == ([], ["index_debounced"])


def unfinished(site):
    return [row["bot_id"] for row in site.simulation.rows() if row["state"] != "done"]


@pytest.mark.promise("E74")
def test_a_call_is_kept_if_one_drain_has_merged_events_that_would_go_to_different_tasks(site):
    old = {"other": set(), "index_debounced": {"edited", "paid"}}
    site.stop(site.start(old))
    for event_type in ("edited", "paid"):
        site.publish(event_type)
    site.stop(site.start(old))
    site.start({"other": set(), "reindex": {"edited"}, "invoice": {"paid"}})
    site.run_for(30)
    assert (site.runs, unfinished(site)) == ([], ["index_debounced"])


@pytest.mark.promise("E74")
@pytest.mark.parametrize("is_direct_first", [False, True])
def test_a_call_is_kept_if_a_direct_call_was_merged_with_it(site, is_direct_first):
    old = site.start({"other": set(), "index_debounced": {"edited"}})
    site.start({"other": set(), "reindex_debounced": {"edited"}})
    task = old.release.app.tasks["index_debounced"]
    calls = [lambda: site.publish("edited", tenant="default"), lambda: task.delay({**EVENT, "subject": "order"})]
    for call in reversed(calls) if is_direct_first else calls:
        call()
        site.run_for(2)
    site.stop(old)
    site.run_for(30)
    assert (site.runs, unfinished(site)) == ([], ["index_debounced"])


@pytest.mark.promise("E74")
def test_a_call_is_kept_if_a_direct_call_is_merged_with_it_during_its_handover(site, monkeypatch):
    old = site.start({"other": set(), "index_debounced": {"edited"}})
    site.start({"other": set(), "reindex_debounced": {"edited"}})
    site.publish("edited", tenant="default")
    site.run_for(2)
    give_events = handover.give_events

    def give_and_call(*arguments):
        old.release.app.tasks["index_debounced"].delay({**EVENT, "subject": "order"})
        return give_events(*arguments)

    monkeypatch.setattr(handover, "give_events", give_and_call)
    site.stop(old)
    site.run_for(30)
    assert "index_debounced" in unfinished(site)


@pytest.mark.promise("E74")
@pytest.mark.parametrize(
    ("name", "changes"),
    [("send", {"args": [EVENT]}), ("send", {"kwargs": {"page": 2}}), ("send_debounced", {})],
)
def test_a_retry_is_kept_if_it_may_stand_for_more_than_its_event(site, name, changes):
    old = site.start({"other": set(), name: {"placed"}})
    site.start({"other": set(), "mail": {"placed"}})
    event_id = site.publish("placed", retry_in=30, retry_with=changes)
    site.run_for(15)
    site.stop(old)
    site.run_for(30)
    assert (site.tasks_of(event_id), unfinished(site)) == ([name], [name])


@pytest.mark.promise("E74")
def test_the_calls_that_stay_with_the_former_task_start_on_time(site):
    old = site.start({"index_debounced": {"edited", "paid"}, "send": {"placed", "paid"}})
    site.start({"index_debounced": {"paid"}, "send": {"paid"}, "mail": {"edited", "placed"}})
    site.publish("edited")
    site.run_for(2)
    began = site.now
    latest = site.publish("edited")
    retried = site.publish("placed", retry_in=10)
    site.run_for(2)
    site.stop(old)
    site.run_for(120)
    assert (site.tasks_of(retried), site.tasks_of(latest)) == (["send", "send"], ["index_debounced"])
    assert max(run.at for run in site.runs) - began < 15


@pytest.mark.promise("E74")
def test_an_old_worker_that_is_finishing_a_long_task_keeps_no_events(site):
    old = site.start({"send": {"placed", "shipped"}})
    site.publish("placed", seconds=200)
    site.run_for(1)
    site.start({"send": {"placed"}, "ship": {"shipped"}})
    old.shut_down()
    for seconds in (15, 120, 100):
        site.run_for(seconds)
        published = publish_spaced(site, "shipped", 2)
        site.run_for(1)
        assert list(map(site.tasks_of, published)) == [["ship"]] * 2
    assert len(site.runs) == 7


@pytest.mark.promise("T28")
def test_a_new_worker_leaves_alone_a_retry_after_an_exception_called_unknown(site):
    def define(release):
        @release.app.task(name="ask", bind=True, shared=False)
        def ask(task):
            raise task.retry(exc=Unknown("no answer"), countdown=300)

    site.start({}, prepare=define).release.app.tasks["ask"].delay()
    site.run_for(2)
    (before,) = site.simulation.rows()
    site.start({}, prepare=define)
    site.run_for(15)
    assert before["error_class"] == "Unknown"
    assert site.simulation.rows() == [before]


@pytest.mark.promise("E74")
def test_the_explanation_names_the_task_that_got_the_event(site):
    site.start({"send": {"placed", "shipped"}})
    site.start({"send": {"placed"}, "ship": {"shipped"}})
    (event_id,) = publish_spaced(site, "shipped", 1)
    site.run_for(2)
    texts = {one.sub_id: one.text for one in site.outbox.explain("acme", event=event_id).rules}
    assert (texts["send"], texts["ship"]) == ("matched", "left the event to send during a deploy")


@pytest.mark.promise("E74")
def test_a_release_that_subscribes_both_tasks_ends_the_move(site):
    site.start({"send": {"placed", "shipped"}})
    site.start({"send": {"placed"}, "ship": {"shipped"}})
    site.start({"send": {"placed", "shipped"}, "ship": {"shipped"}})
    (event_id,) = publish_spaced(site, "shipped", 1)
    site.run_for(3)
    assert site.tasks_of(event_id) == ["send", "ship"]


@pytest.mark.promise("E74")
@pytest.mark.parametrize("other", [{"service": "billing"}, {"queue": "billing"}, {"broker": OTHER_BROKER}], ids=str)
def test_a_new_subscriber_of_another_service_gets_the_same_events(site, other):
    site.start({"common": set(), "send": {"placed"}})
    site.start({"common": set(), "invoice": {"placed"}}, **other)
    published = publish_spaced(site, "placed", 3)
    site.run_for(3)
    assert list(map(site.tasks_of, published)) == [["invoice", "send"]] * 3


@pytest.mark.promise("E74")
@pytest.mark.parametrize("second", [{"invoice": {"placed"}}, {"common": set(), "invoice": {"placed"}}], ids=len)
def test_a_service_with_another_broker_takes_none_of_the_waiting_events(site, second):
    first = {"common": set(), "send": {"placed"}}
    site.stop(site.start(first))
    site.start({"index": {"paid"}}, "search", "search")
    before = publish_spaced(site, "placed", 3)
    site.start(second, broker=OTHER_BROKER)
    site.run_for(90)
    meanwhile = publish_spaced(site, "placed", 1)
    site.start(first)
    site.run_for(3)
    assert list(map(site.tasks_of, [*before, *meanwhile])) == [["send"]] * 3 + [["invoice", "send"]]


@pytest.mark.promise("E74")
def test_a_plain_task_with_the_name_of_another_services_subscriber_leaves_its_events_alone(site):
    site.stop(site.start({"send": {"placed"}}, "shop", "shop"))
    site.start({"send": set()}, "billing", "billing")
    site.outbox.store.database["workers"].delete_one({"name": "shop-0"})  # Its report is kept for a day.
    site.run_for(90)
    published = publish_spaced(site, "placed", 2)
    site.run_for(3)
    shop = site.start({"send": {"placed"}}, "shop", "shop")
    site.run_for(2)
    assert [(run.event_id, run.worker) for run in site.runs] == [(event_id, shop) for event_id in published]


@pytest.mark.promise("T28")
@pytest.mark.parametrize("option", ["plain", "limited"])
def test_a_new_worker_starts_the_calls_that_were_postponed_for_lack_of_their_task(site, option):
    name = f"added_{option}"
    site.start({"other": set()})
    task = Release(site, "shop", "celery", {name: set()}).app.tasks[name]
    for _ in range(3):
        task.delay(EVENT)
    task.apply_async([{**EVENT, "event_id": "later"}], countdown=500)
    site.run_for(250)
    site.start({name: set()})
    site.run_for(1)
    assert [run.event_id for run in site.runs] == ["called"] * 3


@pytest.mark.promise("T28")
def test_calls_with_and_without_the_queues_name_share_their_priorities_and_batches(site):
    def define(release):
        release.app.task(name="index", shared=False, batch=Batch(size=6, wait="1h"))(index)

    def index(calls):
        batches.append(len(calls))

    batches = []
    sender = Release(site, "shop", "shop", {"send": set()})
    define(sender)
    for number in range(6):
        results = [
            sender.app.tasks["send"].apply_async([{**EVENT, "event_id": number}], priority=number),
            sender.app.tasks["index"].delay(),
        ]
        for result in results if number % 2 else ():
            store_without_queue_name(site, result)
    site.start({"send": set()}, "shop", "shop", prepare=define)
    site.run_for(2)
    assert ([run.event_id for run in site.runs], batches) == ([5, 4, 3, 2, 1, 0], [6])


@pytest.mark.promise("T28")
def test_a_chord_without_a_queues_name_is_ended_by_the_service_that_has_its_body(site, monkeypatch):
    def define(release):
        @release.app.task(name="total", shared=False)
        def total(_results, number):
            ended.append(number)

    ended = []
    monkeypatch.setattr(DurableBackend, "_queue", lambda _backend, _mark: StoredQueue())  # As in release 0.5.0.
    site.start({"invoice": set()}, "billing", "billing")
    tasks = site.start({"send": set()}, "shop", "shop", prepare=define).release.app.tasks
    site.run_for(6)
    for number in range(12):
        member = tasks["send"].s({**EVENT, "data": {"seconds": 0.5}})
        chord([member, member.clone()], tasks["total"].s(number), app=tasks["send"].app).delay()
    site.run_for(30)
    assert sorted(ended) == list(range(12))
    assert any(row["bot_id"] == "outbox.chord_end" and row["queue"] == "shop" for row in site.simulation.rows())


def define_canvas_tasks(release):
    release.app.conf.result_backend = "outbox"

    @release.app.task(name="notify", shared=False, base=Task)
    def notify(_result):
        pass

    @release.app.task(name=f"refuse_{release.service}", shared=False, throws=(KeyError,))
    def refuse():
        raise KeyError


def publish_after_parent(_site, tasks):
    chain(tasks["send"].s(EVENT), tasks["notify"].s()).delay()


def publish_before_chain(_site, tasks):
    send = tasks["send"]
    member = chain(send.app.signature("remote"), send.si(EVENT))
    chord([member, send.si(EVENT)], send.si(EVENT), app=send.app).delay()


def store_result(_site, tasks):
    chain(tasks["refuse_shop"].s(), tasks["send"].si(EVENT)).delay()


def call_map(_site, tasks):
    tasks["send"].map([EVENT]).delay()


def fail_canvas(site, _tasks):
    call = NewTask(tenant_id="default", task_id="lost", bot_id="send", message=plain_message())
    site.outbox.store.tenant("default").effects.enqueue([call.failing_canvas("failing", "it was discarded")])


def copy_result(site, tasks):
    message = plain_message(tasks["send"].delay(EVENT).id, "send", "merged")
    call = NewTask(tenant_id="default", task_id="copying", bot_id="outbox.copy_result", message=message)
    site.outbox.store.tenant("default").effects.enqueue([call])


def end_canvas(site, tasks):
    calls = ending_canvas(site.simulation.entropy, "default", StoredQueue(), tasks["send"].delay(EVENT).id)
    site.outbox.store.tenant("default").effects.enqueue(calls)


def store_revoked(site, tasks):
    task_id = tasks["send"].delay(EVENT).id
    call = storing_revoked(site.simulation.entropy, "default", StoredQueue(), [[task_id, "", ""]])
    site.outbox.store.tenant("default").effects.enqueue([call])


@pytest.mark.promise("T28")
@pytest.mark.parametrize("has_sender", [False, True])
@pytest.mark.parametrize(
    ("name", "cause"),
    [
        ("outbox.publish", publish_after_parent),
        ("outbox.publish", publish_before_chain),
        ("outbox.store_result", store_result),
        ("outbox.copy_result", copy_result),
        ("outbox.map", call_map),
        ("outbox.fail_canvas", fail_canvas),
        ("outbox.store_revoked", store_revoked),
        ("outbox.end_canvas", end_canvas),
    ],
)
def test_an_own_task_without_a_queues_name_waits_for_the_service_that_it_acts_for(site, name, cause, has_sender):
    def states():
        return [(row["state"], row["queue"]) for row in site.simulation.rows() if row["bot_id"] == name]

    shop = site.start({"send": set()}, "shop", "shop", prepare=define_canvas_tasks)
    cause(site, shop.release.app.tasks)
    site.run_for(6)
    site.stop(shop)
    unnamed = {"state": "pending", "queue": None, "default_queue": "shop" if has_sender else None}
    site.outbox.store.database["trigger_effects"].update_one({"bot_id": name}, {"$set": unnamed})
    site.start({"invoice": set()}, "billing", "billing", prepare=define_canvas_tasks)
    site.run_for(30)
    assert states() == [("pending", "shop")]
    site.start({"send": set()}, "shop", "shop", prepare=define_canvas_tasks)
    site.run_for(3)
    assert states() == [("done", "shop")]


@pytest.mark.promise("O19")
def test_the_default_queue_has_no_label_until_a_second_service_reports(site):
    def labels():
        overview = exported(site.outbox, 10)
        stored = {series.key for series, states in overview.tasks.stored.items() if series.by is By.QUEUE and states}
        waiting = [task.queue for task in site.outbox.find_tasks(state="waiting")]
        assert Series(By.NAME, "send") in overview.tasks.stored
        return {queue for queue, count in overview.wanted.items() if count}, set(overview.due), stored, set(waiting)

    task = Release(site, "shop", "shop", {"send": set()}).app.tasks["send"]
    task.delay(EVENT)
    assert (labels(), site.outbox.default_queue()) == (({""},) * 4, "shop")
    site.stop(site.start({"send": set()}, "shop", "shop"))
    task.delay(EVENT)
    assert labels() == ({""},) * 4
    site.start({"send": set()}, "billing", "billing")
    assert labels() == ({"shop"},) * 4
    assert [len(list(site.outbox.find_tasks(queue=queue))) for queue in ("shop", "billing", "")] == [2, 0, 0]
