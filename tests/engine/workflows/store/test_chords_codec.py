"""The expiry of a chord's documents."""

from datetime import timedelta

import pytest

from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.workflows.chord_writes import ChordEnded, ChordKept, ChordReopened, ChordStarted
from outbox_core.engine.workflows.chords import check_call

pytestmark = pytest.mark.promise("T19")


def expiries_after(harness, *writes):
    calls = [check_call(harness.entropy, "acme", StoredQueue(), write) for write in writes]
    harness.acme.effects.write_chords(calls, None)
    return {one.get("expires_at") for one in harness.raw("chords")}


def end_chord(harness):
    started = ChordStarted("chord", "{}", ["member"])
    (expiry,) = expiries_after(harness, started, ChordEnded("chord", True, timedelta(days=90)))
    return expiry


def test_keeping_a_chord_takes_the_later_expiry(harness):
    first = end_chord(harness)
    (longer,) = expiries_after(harness, ChordKept("chord", timedelta(days=300)))
    assert longer >= first + timedelta(days=210)
    assert expiries_after(harness, ChordKept("chord", timedelta(days=90))) == {longer}


def test_keeping_a_reopened_chord_gives_it_no_expiry(harness):
    end_chord(harness)
    reopened = ChordReopened("chord", "second", ("member",))
    assert expiries_after(harness, reopened, ChordKept("chord", timedelta(days=90))) == {None}
