"""Long chains and wide chords."""

from unittest.mock import patch

import bson
import pytest
from celery import chain, chord, group

from outbox_core import InvalidInputError
from outbox_core.common.limits import Limits
from outbox_core.engine.store.maintenance import MongoMaintenance
from outbox_core.tasks.canvas import batches, limits
from outbox_core.tasks.canvas.batches import STORE_CALLS
from tests.engine.model.sizes import BIG
from tests.tasks.canvas.shop import OPERATOR
from tests.tasks.flows import Flows

pytestmark = pytest.mark.promise("T19")


@pytest.fixture(autouse=True)
def accepting_pickle(app, monkeypatch):
    """An unpickled signature belongs to the current app."""
    app.conf.accept_content = ["json", "pickle"]
    monkeypatch.setattr("celery._state._tls.current_app", app)


def stored_bytes(database):
    collections = ("trigger_effects", "chunks", "chords")
    return sum(len(bson.encode(one)) for name in collections for one in database[name].find())


@pytest.mark.parametrize(("serializer", "padding"), [("json", 0), ("pickle", 0), ("json", 3_000)])
def test_a_finished_chain_keeps_bytes_in_proportion_to_its_length(app, mongo_harness, serializer, padding):
    flows = Flows(app)
    sizes = []
    for length in (20, 200):
        links = [flows.value.si("x" * padding, number).set(serializer=serializer) for number in range(length)]
        result = chain(links).delay()
        flows.work()
        assert flows.result(result) == length - 1
        sizes.append(stored_bytes(mongo_harness.database) - sum(sizes))
    assert sizes[1] <= 12 * sizes[0]


@pytest.mark.long_variants
@pytest.mark.parametrize("serializer", ["json", "pickle"])
@pytest.mark.parametrize("argument", ["small", BIG], ids=["small", "large"])
def test_a_task_of_a_long_chain_can_be_retried_shown_and_repeated(flows, serializer, argument):
    outbox = flows.app.outbox
    values = [0, argument, *range(2, 12)]
    links = [flows.value.si(one).set(serializer=serializer, task_id=f"link-{at}") for at, one in enumerate(values)]
    flows.broken.add(3)
    chain(links).delay()
    flows.work()
    flows.broken.clear()
    assert outbox.find_tasks("link-3").change("retry", **OPERATOR).settled == 1
    flows.work()
    assert [node.id for node in outbox.workflow("link-2").nodes] == [f"link-{at}" for at in range(12)]
    assert outbox.find_tasks("link-1").change("again", **OPERATOR).settled == 1
    flows.work()
    assert flows.ran("value") == [*values, argument]


def chain_of_chords(flows, length):
    """The chords are appended, because `|` nests them in earlier versions of Celery."""
    links = flows.value.si(0) | chord([flows.value.si(1), flows.value.si(2)], flows.value.si(3))
    for first in range(4, 3 * length, 3):
        *members, body = [flows.value.si(number) for number in range(first, first + 3)]
        links.tasks = [*links.tasks, chord(members, body)]
    return links


@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_a_finished_chain_of_chords_keeps_bytes_in_proportion_to_its_length(app, mongo_harness, serializer):
    app.conf.task_serializer = serializer
    flows = Flows(app)
    sizes = []
    for length in (4, 20):
        result = chain_of_chords(flows, length).delay()
        flows.work()
        assert flows.result(result) == 3 * length
        sizes.append(stored_bytes(mongo_harness.database) - sum(sizes))
    assert sizes[1] <= 6 * sizes[0]


@pytest.mark.long
def test_a_member_of_a_chain_of_chords_can_be_retried_shown_and_repeated(flows):
    outbox = flows.app.outbox
    flows.broken.add(7)
    result = chain_of_chords(flows, 6).delay()
    flows.work()
    assert [node.kind for node in outbox.workflow(result.id).nodes].count("chord") == 6
    flows.broken.clear()
    assert outbox.find_tasks(state="failed").change("retry", **OPERATOR).settled == 1
    flows.work()
    assert [node.kind for node in outbox.workflow(result.id).nodes].count("chord") == 6
    assert outbox.find_tasks(name=flows.value.name).change("again", **OPERATOR).settled == 19
    flows.work()
    assert sorted(flows.ran("value")) == sorted(2 * list(range(19)))


def test_only_the_first_member_keeps_a_wide_body_for_an_erasure_to_find(flows):
    members = [flows.value.si(number).set(task_id=f"member-{number}") for number in range(3)]
    chord(members, group([flows.value.si("ada") for _ in range(8)])).delay()
    flows.work()
    report = flows.app.outbox.find_tasks(search="ada").change("erase", **OPERATOR)
    assert [key.rpartition("|")[-1] for key in report.remains.unsearchable_ids] == ["member-0"]


def called(flows, members):
    return chord(members, flows.total.s()).delay()


def as_replacement(flows, members):
    return flows.become.delay(chord(members, flows.total.s()))


def as_step(flows, members):
    return flows._task("caller", lambda task: task.step.call("all", members)).delay()


def after_transaction(flows, members):
    first = flows._task("first", lambda _: None, transactional=True)
    return (first.si() | members | flows.total.s()).delay()


@pytest.mark.long_variants
@pytest.mark.parametrize("start", [called, as_replacement, as_step, after_transaction])
def test_a_wide_chord_is_stored_in_batches(flows, monkeypatch, start):
    monkeypatch.setattr(batches, "BATCH", 3)
    result = start(flows, group([flows.value.si(BIG if number == 7 else "", number) for number in range(8)]))
    flows.work()
    assert flows.result(result) == sorted(flows.ran("value")) == list(range(8))
    assert (len(list(flows.app.outbox.find_tasks(name=STORE_CALLS))), flows.unfinished()) == (2, {})


def test_a_member_can_be_revoked_while_it_waits_in_a_batch(flows, monkeypatch):
    monkeypatch.setattr(batches, "BATCH", 3)
    result = called(flows, [flows.value.si(number) for number in range(5)])
    flows.app.outbox.revoke(result.parent.results[4].id)
    flows.work()
    assert (result.state, sorted(flows.ran("value"))) == ("FAILURE", [0, 1, 2, 3])


@pytest.mark.parametrize("start", [called, after_transaction])
def test_a_chord_above_the_limit_is_refused_by_its_call(flows, monkeypatch, start):
    monkeypatch.setattr(limits, "MEMBERS_IN_SMALLEST_CACHE", 2)
    monkeypatch.setattr(limits, "MAX_MEMBERS", 4)
    with pytest.raises(InvalidInputError, match="has 5 members, above the limit of 4; let each member take a list"):
        start(flows, group(flows.value.si(number) for number in range(5)))
    assert flows.unfinished() == {}


WIDE = {
    "group": lambda value: group(value.si(number) for number in range(5)),
    "nested groups": lambda value: group(value.si(0), group([value.si(1)] * 4)),
    "end of a chain": lambda value: value.si(0) | group([value.si(1)] * 5),
    "chunks": lambda value: value.chunks([(number,) for number in range(9)], 2),
}


@pytest.mark.parametrize("how", ["call", "replace"])
@pytest.mark.parametrize("shape", WIDE)
def test_a_workflows_group_is_refused_before_its_members_are_built(flows, monkeypatch, shape, how):
    monkeypatch.setattr(limits, "MEMBERS_IN_SMALLEST_CACHE", 2)
    monkeypatch.setattr(limits, "MAX_MEMBERS", 4)

    def fan_out(task):
        signature = WIDE[shape](flows.value)
        with patch("celery.canvas.Signature.clone", side_effect=AssertionError):
            return task.step.call("all", signature) if how == "call" else task.replace(signature)

    result = flows.flow(fan_out).delay()
    flows.work()
    with pytest.raises(InvalidInputError, match="has 5 members, above the limit of 4;"):
        flows.result(result)


def test_the_limit_grows_with_the_cache_and_is_lower_for_keys(timed, monkeypatch):
    monkeypatch.setattr(limits, "MEMBERS_IN_SMALLEST_CACHE", 2)
    monkeypatch.setattr(MongoMaintenance, "cache_bytes", lambda _: 2**30)
    called(timed, [timed.value.si(number) for number in range(8)])
    with pytest.raises(InvalidInputError, match="3 have a key and count 3 times, above the limit of 8 for"):
        called(timed, [timed.value.si(number).set(ordering_key="a") for number in range(3)])
    assert timed.unfinished() == {"pending": 8}


def test_the_size_of_the_cache_is_read_from_the_server_once(mongo_harness):
    database = mongo_harness.database
    maintenance = MongoMaintenance(database, Limits())
    with patch.object(database, "command", wraps=database.command) as command:
        assert maintenance.cache_bytes() == maintenance.cache_bytes() == 256 * 2**20
    command.assert_called_once_with("serverStatus")
