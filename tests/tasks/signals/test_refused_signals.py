"""A sender is refused only if nothing has been stored, and only if the recipient is really full."""

from contextlib import nullcontext
from contextvars import Context

import pytest

from outbox_core import InboxFullError
from outbox_core.engine.model.effect import Unblocked
from outbox_core.engine.store.effects import MongoEffectStore
from outbox_core.errors import TransientError
from tests.tasks.signals import boxes
from tests.tasks.signals.boxes import send, until_the_end
from tests.tasks.signals.windows import limit_unread

pytestmark = pytest.mark.promise("T13")

box = boxes.box


def before_next(monkeypatch, method, action):
    """Let another process act before the next call of one of the store's methods."""
    original = getattr(MongoEffectStore, method)

    def delayed(*args, **options):
        monkeypatch.setattr(MongoEffectStore, method, original)
        Context().run(action)
        return original(*args, **options)

    monkeypatch.setattr(MongoEffectStore, method, delayed)


@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_signal_that_joins_the_line_as_the_inbox_closes_is_accepted(box, monkeypatch, is_replaced):
    def code(task, take, generation=0):
        if generation:
            return until_the_end(task, take)
        task.step.receive("last", "end", 0, close=True)
        task.step.sleep("save", 5)
        if is_replaced:
            raise task.replace(task.s("ann", 1))
        return None

    task_id = box.define(code).delay().id
    send(box.outbox, "directly", task_id, range(4))
    before_next(monkeypatch, "enqueue", box.read)
    assert box.outbox.signal(task_id, "add", 4) is None
    if is_replaced:  # The holder of the line runs only after the replacement.
        with monkeypatch.context() as patch:
            patch.setattr(MongoEffectStore, "unblock", lambda *_, **__: Unblocked(frozenset(), [], []))
            box.read("10s")
    read = box.read("10s")
    failed = list(box.outbox.find_tasks(name="outbox.signal", state="failed"))
    assert (read, len(failed)) == (([[0, 1, 2, 3, 4]], 0) if is_replaced else ([], 1))


def test_a_signal_is_not_stored_again_if_the_write_after_it_fails(box, monkeypatch):
    task_id = box.define(until_the_end).delay().id
    send(box.outbox, "directly", task_id, range(4))

    def read_and_fail():
        box.read()
        raise TransientError("no answer")

    before_next(monkeypatch, "keep_inbox_open", read_and_fail)
    box.outbox.signal(task_id, "add", 4)
    assert box.read() == [[0, 1, 2, 3, 4]]


@pytest.mark.parametrize("how", ["directly", "batch", "transaction"])
def test_repeated_ids_take_no_room(box, monkeypatch, how):
    limit_unread(monkeypatch, 8)
    outbox, task_id = box.outbox, box.define(until_the_end).delay().id

    def repeat(_transaction=None):
        for value in (4, 5):
            outbox.signal(task_id, "add", value, signal_id=value)

    send(outbox, "directly", task_id, range(4))
    for _ in range(6):
        if how == "transaction":
            outbox.run_in_transaction("default", repeat)
        else:
            with outbox.batch() if how == "batch" else nullcontext():
                repeat()
        line = outbox.tenant("default").effects.recipient(task_id).line
        assert outbox.tenant("default").effects.waiting_amount(line) == (2, 2)
    send(outbox, "directly", task_id, [6, 7])
    with pytest.raises(InboxFullError):
        outbox.signal(task_id, "add", 8)
    assert box.read() == [list(range(8))]
