"""How workers divide new work, given what they know of each other."""

from collections import Counter
from itertools import product

import pytest

from outbox_core.effects.workers import Peer, Share
from outbox_core.worker.dispatch.peers import MAX_LISTENERS, Peers

TOPIC = "queue:mail"
NUMBERS = range(840)
"""A multiple of every number of listeners."""


def view(number, count, full=(), topics=(TOPIC,)):
    """Return what one of `count` workers knows after a poll."""
    peers = Peers(f"w{number:02}")
    peers.offer(lambda: topics)
    peers.update(Peer(f"w{other:02}", frozenset({TOPIC}), other in full) for other in range(count))
    peers.set_full(full=number in full)
    return peers


def listeners_of_each(views, **options):
    shares = [peers.share(TOPIC, **options) for peers in views]
    return [[index for index, share in enumerate(shares) if share and share.covers(number)] for number in NUMBERS]


@pytest.mark.parametrize("count", [1, 2, 3, 8, 9, 20])
def test_each_item_has_one_listener_and_the_parts_are_equal(count):
    found = listeners_of_each([view(number, count) for number in range(count)])
    listeners = min(count, MAX_LISTENERS)
    assert Counter(map(tuple, found)) == {(number,): len(NUMBERS) // listeners for number in range(listeners)}


def test_the_only_free_worker_listens_for_everything():
    assert view(2, 4, full={0, 1, 3}).share(TOPIC) == Share()
    assert view(19, 20, full=set(range(19))).share(TOPIC) == Share()


def test_workers_without_a_part_take_those_of_full_workers_first():
    views = [view(number, 10, full={1, 5}) for number in range(10)]
    assert listeners_of_each(views)[:8] == [[0], [1, 8], [2], [3], [4], [5, 9], [6], [7]]


def test_no_item_is_left_out_while_workers_disagree_about_who_is_full():
    beliefs = [set(), {0}, {1, 2}, {0, 1, 2}]
    for believed in product(beliefs, repeat=3):
        assert all(listeners_of_each([view(number, 3, full) for number, full in enumerate(believed)]))


def test_work_that_needs_no_process_stays_with_a_full_worker():
    views = [view(number, 2, full={0}) for number in range(2)]
    assert listeners_of_each(views, needs_process=False)[:2] == [[0], [1]]


def test_a_part_can_have_two_listeners():
    assert {len(found) for found in listeners_of_each([view(number, 12) for number in range(12)], copies=2)} == {2}


def test_workers_that_cannot_listen_get_no_part():
    assert view(0, 3, topics=()).share(TOPIC) is None
    peers = view(0, 1)
    peers.update([Peer("an earlier release", frozenset(), full=False)])
    assert peers.share(TOPIC) == Share()


def test_each_poll_and_change_is_passed_on_and_a_lone_worker_is_never_full():
    peers, updates = view(0, 1), []
    peers.on_update.append(lambda: updates.append(peers.own.full))
    peers.set_full(full=True)
    for _ in range(2):
        peers.update([Peer("w01", frozenset({TOPIC}), full=False)])
        peers.set_full(full=True)
    assert updates == [False, True, True]
