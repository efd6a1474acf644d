"""Which workers listen for new work, given what they know of each other."""

import pytest

from outbox_core.engine.dispatch.peers import Peers, isolated_topic
from outbox_core.engine.model.workers import Peer

TOPIC = "effects:mail"


def view(number, count, full=(), topics=(TOPIC,)):
    """Return what one of `count` workers knows after a poll."""
    peers = Peers(f"w{number:02}")
    peers.offer(lambda: topics)
    peers.update(Peer(f"w{other:02}", frozenset(topics), other in full) for other in range(count))
    peers.set_full(full=number in full)
    return peers


def chosen(question, count, **options):
    return [number for number in range(count) if question(view(number, count, **options), TOPIC)]


@pytest.mark.parametrize("full", [(), {0}])
@pytest.mark.parametrize("count", [1, 2, 20])
def test_a_topic_has_one_listener(count, full):
    assert chosen(Peers.listens, count, full=full) == [0]


def test_the_free_workers_divide_the_items_while_the_listener_cannot_wake_them():
    views = [view(number, 10, full={0, 3}, topics=(TOPIC, isolated_topic(TOPIC))) for number in range(10)]
    assert [peers.listens(TOPIC) for peers in views] == [True] * 8 + [False] * 2
    owners = {tuple(number for number in range(8) if views[number].owns(TOPIC, str(key))) for key in range(100)}
    assert owners == {(1,), (2,), (4,), (5,), (6,), (7,)}


@pytest.mark.parametrize(("worker_id", "is_responsible"), [("a:2", False), ("b:1", True)])
def test_the_listeners_backup_is_on_another_host(worker_id, is_responsible):
    peers = Peers(worker_id)
    peers.offer(lambda: [TOPIC])
    peers.update(Peer(other, frozenset({TOPIC}), full=False) for other in ("a:1", "a:2", "b:1"))
    assert peers.is_responsible(TOPIC) is is_responsible


def test_the_first_two_workers_and_the_first_free_one_are_responsible():
    assert chosen(Peers.is_responsible, 5) == [0, 1]
    assert chosen(Peers.is_responsible, 5, full={0, 1, 2}) == [0, 1, 3]


def test_workers_that_cannot_listen_or_have_an_earlier_release_are_not_relied_on():
    assert chosen(Peers.listens, 3, topics=()) == []
    peers = view(0, 1)
    peers.update([Peer("an earlier release", frozenset({"queue:mail"}), full=False)])
    assert peers.listens(TOPIC)


def test_each_poll_and_change_is_passed_on_and_a_lone_worker_is_never_full():
    peers, updates = view(0, 1), []
    peers.on_update.append(lambda: updates.append(peers.own.full))
    peers.set_full(full=True)
    for _ in range(2):
        peers.update([Peer("w01", frozenset({TOPIC}), full=False)])
        peers.set_full(full=True)
    assert updates == [False, True, True]
