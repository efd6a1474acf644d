"""The example at the top of `admission.py` is what a claim does."""

import pytest

from outbox_core import Limit
from outbox_core.engine.limits.claiming.admission import Admission
from outbox_core.local.memory.collection import Collection
from tests.engine.limits.keyed import Keyed, by_key

pytestmark = [pytest.mark.usefixtures("own_limits"), pytest.mark.parametrize("harness", ["memory"], indirect=True)]


def with_a_call_of_ann_started(harness, concurrency):
    users = Limit("users", rate_limit="1/h", per_key=True)
    keyed = Keyed(harness, ask=[Limit("model", concurrency=concurrency), by_key(users)])
    keyed.put("ask", users="ann")
    assert keyed.claim("ask")
    return keyed


def claim(keyed, monkeypatch):
    """Return the result of a claim, and its commands."""
    commands = []

    def noting(method):
        def noted(collection, *args, **options):
            if collection.name:  # Otherwise the stand-in is asked for its time, which a real process estimates.
                commands.append(("read" if method.__name__ == "aggregate" else "write", collection.name))
            return method(collection, *args, **options)

        return noted

    with monkeypatch.context() as patch:
        for name in ("aggregate", "bulk_write", "find_one_and_update"):
            patch.setattr(Collection, name, noting(getattr(Collection, name)))
        admission = Admission(keyed.store, keyed.runtime, keyed.queue("ask"))
        return admission.claim(["acme"], 2, paused=(), known=["acme"]), commands


def test_a_call_with_a_full_key_is_parked_and_the_next_one_starts(harness, monkeypatch):
    keyed = with_a_call_of_ann_started(harness, concurrency=10)
    of_ann, of_bob = keyed.put("ask", users="ann"), keyed.put("ask", users="bob")
    admitted, commands = claim(keyed, monkeypatch)
    assert ([effect.task_id for effect in admitted.claim.effects], keyed.parked()) == (of_bob, of_ann)
    assert commands == [
        ("read", "trigger_effects"),
        ("read", "limiters"),
        ("write", "limiters"),
        ("write", "limiters"),
        ("write", "trigger_effects"),
        ("write", "limiters"),
        ("write", "trigger_effects"),
        ("read", "limiters"),
    ]


def test_a_call_under_a_full_whole_limit_is_not_parked(harness, monkeypatch):
    keyed = with_a_call_of_ann_started(harness, concurrency=1)
    of_ann = keyed.put("ask", users="ann")
    keyed.put("ask", users="bob")
    admitted, commands = claim(keyed, monkeypatch)
    assert (admitted.claim, keyed.parked(), len(commands)) == (None, of_ann, 5)
