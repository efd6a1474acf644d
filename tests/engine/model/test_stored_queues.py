"""A stored queue is parsed into its parts, and its text never changes on the way."""

import pickle
from itertools import product

import pytest

from outbox_core.engine.model.stored_queues import StoredQueue, is_queue_name

MARKS = ("#parked:", "#has-pages:", "#entry:", "#keyed:", "#large:")


@pytest.mark.parametrize("name", ["", "celery", "a#b", "a#large:b", "größe 1"])
@pytest.mark.parametrize("key", ["", "shop.send", "#left:shop.send", "#endpoint:0a1b", "a#limit:b"])
def test_every_form_round_trips(name, key):
    for flags in product([False, True], repeat=len(MARKS)):
        marks = "".join(mark for mark, is_set in zip(MARKS, flags, strict=True) if is_set)
        text = name + marks + (f"#limit:{key}" if key else "")
        queue = StoredQueue(name, *flags, key)
        assert (StoredQueue.parse(text), str(queue), f"{queue}") == (queue, text, text)


def test_it_reaches_a_pool_process_unchanged():
    queue = StoredQueue.parse("mail#keyed:#limit:send")
    assert pickle.loads(pickle.dumps(queue)) == queue  # noqa: S301 - its own bytes


def test_malformed_text_is_unchanged():
    for parts in product(["", "a", "\n", "#", "#limit:", *MARKS], repeat=4):
        text = "".join(parts)
        assert str(StoredQueue.parse(text)) == text


@pytest.mark.parametrize(
    ("key", "expected"),
    [
        ("", ("", "", False, "")),
        ("send", ("send", "", False, "send")),
        ("#left:send", ("", "", True, "send")),
        ("#endpoint:0a1b", ("", "0a1b", False, "#endpoint:0a1b")),
    ],
)
def test_the_key_says_whose_queue_it_is(key, expected):
    queue = StoredQueue("mail", key=key)
    assert (queue.task, queue.endpoint, queue.is_left, queue.needed_code) == expected


def test_related_queues_keep_the_marks_that_apply_to_them():
    queue = StoredQueue.parse("#parked:#has-pages:#entry:#keyed:#limit:send")
    assert str(queue.unparked) == "#has-pages:#entry:#keyed:#limit:send"
    assert queue.unparked.parked == queue
    assert str(queue.shared) == "#has-pages:"
    assert str(queue.large) == "#has-pages:#entry:#keyed:#large:#limit:send"
    assert str(queue.left_for("send")) == "#has-pages:#limit:#left:send"
    assert queue.forms("celery") == queue.named("celery").forms("celery") == (str(queue), f"celery{queue}")
    assert queue.named("mail").named("celery").forms("celery") == (f"mail{queue}",)


@pytest.mark.parametrize("version", ["1", "2147483647", "new"])
def test_the_queue_of_a_version_is_under_the_limits_of_its_task(version):
    queue = StoredQueue.parse("mail#parked:#keyed:#limit:send").of_version("send", version)
    assert (str(queue), StoredQueue.parse(str(queue))) == (f"mail#keyed:#limit:send#version:{version}", queue)
    assert (queue.task, str(queue.shared), queue.large.version) == ("send", "mail", version)


def test_an_application_cannot_choose_a_name_with_marks():
    assert all(map(is_queue_name, ["", "mail", "a#b", "a#large:b"]))
    assert not any(map(is_queue_name, [None, "a\n", "a" * 201, "a#limit:", "a#keyed:b", "a#version:1", *MARKS]))
