"""Calls that wait for a full key are parked, and start from their line in order."""

import math
from datetime import timedelta
from functools import partial

import pytest

from outbox_core import Limit
from outbox_core.engine.limits.charges import Charge, Key, charge_fields
from outbox_core.engine.limits.claiming.admission import Admission
from outbox_core.engine.limits.claiming.refunds import note_freed
from outbox_core.engine.limits.claiming.upkeep import sweep_limits
from outbox_core.engine.model.operator_request import operator_request
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.pauses.scopes import PauseKind, Scope
from outbox_core.errors import TransientError
from outbox_core.events.store.pauses import MongoPauses
from tests.engine.limits.keyed import Keyed, by_key
from tests.harness.faults import Death, Fault, FaultyStore, When

pytestmark = pytest.mark.usefixtures("own_limits")

HOUR = timedelta(hours=1)
MINUTE = timedelta(minutes=1)
BUSY = f"#limit:hosts|{Key.of('busy').digest}"


@pytest.fixture
def hourly(harness):
    """A task whose key "busy" has used its start of this hour."""
    keyed = Keyed(harness, fetch=by_key(Limit("hosts", rate_limit="1/h", per_key=True)))
    keyed.put("fetch", hosts="busy")
    assert keyed.run("fetch")
    return keyed


def sweep(keyed):
    sweep_limits(keyed.store, keyed.runtime, keyed.store.maintenance.due_queues())


def test_parked_calls_start_by_priority_and_then_in_order(hourly):
    first, second = hourly.put("fetch", 2, hosts="busy")
    assert hourly.run("fetch") == []
    assert hourly.parked() == [first, second]
    urgent = hourly.put("fetch", rank=-1, hosts="busy")
    assert hourly.run("fetch") == []
    for expected in (*urgent, first, second):
        hourly.harness.advance(HOUR + MINUTE)
        assert hourly.run("fetch", 4) == [expected]


def test_a_new_call_does_not_overtake_the_line_of_its_key(hourly):
    (waiting,) = hourly.put("fetch", hosts="busy")
    hourly.run("fetch")
    hourly.override(BUSY, rate_limit="1000/s", burst=5)
    (later,) = hourly.put("fetch", hosts="busy")
    hourly.harness.advance(MINUTE)
    assert hourly.run("fetch") + hourly.run("fetch") + hourly.run("fetch") == [waiting, later]


def test_other_keys_pass_a_backlog_that_is_not_parked_yet(hourly):
    hourly.put("fetch", 100, hosts="busy")
    others = hourly.put("fetch", hosts="a") + hourly.put("fetch", hosts="z")
    hourly.put("fetch", 100, hosts="busy")
    hourly.runtime.backlogs[hourly.queue("fetch")].bulk.note(0, math.inf, is_busy=True)
    assert sorted(hourly.run("fetch", 2) + hourly.run("fetch", 2)) == others
    assert len(hourly.parked()) < 200


def test_the_keys_of_a_paused_tenant_are_not_searched(hourly):
    hourly.put("fetch", 40, hosts="busy")
    admission = Admission(hourly.store, hourly.runtime, hourly.queue("fetch"))
    admitted = admission.claim(["acme"], 1, paused=["acme"])
    assert (admitted.claim, admitted.again) == (None, [])


def test_a_line_that_is_not_due_is_not_read(hourly):
    hourly.put("fetch", 3, hosts="busy")
    hourly.run("fetch")
    store = FaultyStore(hourly.store)
    assert hourly.claim("fetch", store=store) is None
    assert [call for call in store.calls if not call.startswith("pauses")] == ["surveys.survey"]


def test_a_change_between_the_read_and_a_new_line_is_not_missed(hourly):
    waiting = hourly.put("fetch", hosts="busy")
    refund = Fault("lines.change", When.BEFORE, None, then=lambda: hourly.store.limiters.add_cost(BUSY, -1))
    assert hourly.claim("fetch", store=FaultyStore(hourly.store, refund)) is None
    assert hourly.run("fetch") == waiting


def test_a_wake_up_between_the_read_and_the_write_of_a_line_is_kept(hourly):
    _first, second = hourly.put("fetch", 2, hosts="busy")
    hourly.run("fetch")
    hourly.harness.advance(HOUR + MINUTE)
    refund = Fault("lines.change", When.BEFORE, None, then=lambda: hourly.store.limiters.add_cost(BUSY, -1))
    assert hourly.run("fetch", store=FaultyStore(hourly.store, refund))
    assert hourly.run("fetch") == [second]


@pytest.mark.parametrize("write", ["lines.change", "lines.park"])
@pytest.mark.parametrize("when", [When.BEFORE, When.AFTER])
def test_a_worker_that_dies_while_it_parks_strands_nothing(hourly, write, when):
    waiting = hourly.put("fetch", hosts="busy")
    with pytest.raises(Death):
        hourly.claim("fetch", store=FaultyStore(hourly.store, Fault(write, when)))
    hourly.harness.advance(HOUR + MINUTE)
    assert hourly.run("fetch") == waiting


@pytest.mark.parametrize(("write", "key"), [("limiters.grant", "free"), ("lines.park", "busy")])
def test_a_debounced_call_is_not_claimed_or_parked_under_the_key_that_it_no_longer_has(hourly, write, key):
    (task_id,) = hourly.put("fetch", hosts=key)
    change = partial(hourly.harness.change, "trigger_effects", f"acme|#task|{task_id}")
    change(unique_key="debounced")
    newer = partial(change, **charge_fields((Charge("#limit:hosts", Key.of("newer")),)))
    store = FaultyStore(hourly.store, Fault(write, When.BEFORE, None, then=newer))
    claim = Admission(store, hourly.runtime, hourly.queue("fetch")).claim(["acme"], 1).claim
    assert not (claim and claim.effects)
    assert hourly.run("fetch") == [task_id]


def test_a_freed_key_is_passed_to_the_line_of_another_task(harness):
    users = by_key(Limit("users", concurrency=1, per_key=True))
    keyed = Keyed(harness, ask=users, index=users)
    keyed.put("ask", users="ann")
    running = keyed.claim("ask")
    keyed.put("index", 20, users="ann")
    assert keyed.run("index") == []
    assert keyed.parked()
    keyed.finish(running)
    note_freed(keyed.runtime, running.effects[0])
    assert keyed.run("ask") == []
    assert [limit.next_turn.queue for limit in keyed.last.limits] == [keyed.queue("index")]


def test_a_paused_tenant_does_not_block_a_key(hourly):
    hourly.put("fetch", 5, hosts="busy")
    hourly.run("fetch")
    other = hourly.put("fetch", tenant="other", hosts="busy")
    hourly.run("fetch")
    hourly.store.part(MongoPauses).pause(Scope(PauseKind.TENANT, "acme"), operator_request("me", "test", "operation"))
    hourly.harness.advance(HOUR + MINUTE)
    assert hourly.run("fetch") == other


@pytest.mark.parametrize("limit", [None, "wider"])
def test_a_deploy_that_removes_or_replaces_a_limit_reaches_the_parked_calls(harness, limit):
    keyed = Keyed(harness, sync=Limit("plan", rate_limit="1/h", per_tenant=True))
    _first, *waiting = keyed.put("sync", 3)
    keyed.run("sync")
    assert keyed.parked() == waiting
    keyed.define(sync=limit and Limit(limit, concurrency=5))
    assert keyed.run_lines("sync", 5) == waiting


def test_a_call_that_lacks_its_key_gets_no_permit(hourly):
    (task_id,) = hourly.put("fetch")
    assert hourly.run("fetch") == []
    assert hourly.harness.row(f"acme|#task|{task_id}")["queue"] == str(StoredQueue("").left_for("fetch"))


def test_a_call_that_lacks_its_key_is_moved_although_parking_fails(hourly, caplog):
    hourly.put("fetch", hosts="busy")
    (task_id,) = hourly.put("fetch")
    failure = Fault("lines.change", When.BEFORE, TransientError)
    assert hourly.claim("fetch", store=FaultyStore(hourly.store, failure)) is None
    assert hourly.harness.row(f"acme|#task|{task_id}")["queue"] == str(StoredQueue("").left_for("fetch"))
    assert "could not be parked" in caplog.text


def test_a_lasting_failure_to_park_raises_an_alarm(hourly, monkeypatch):
    def fail_to_park():
        hourly.claim("fetch", store=FaultyStore(hourly.store, Fault("lines.change", When.BEFORE, TransientError)))

    raised = []
    monkeypatch.setattr(hourly.runtime.meters, "alarm", lambda alarm, _subject, text: raised.append((alarm, text)))
    hourly.put("fetch", hosts="busy")
    fail_to_park()
    assert not raised
    monkeypatch.setattr("outbox_core.engine.limits.claiming.attempt.LASTING_FAILURE_S", 0)
    fail_to_park()
    ((alarm, text),) = raised
    assert alarm == "failing_write"
    assert "could not be parked" in text


def test_the_sweep_gives_a_line_to_parked_calls_without_one(hourly):
    waiting = hourly.put("fetch", hosts="busy")
    hourly.run("fetch")
    hourly.harness.change("limiters", f"{BUSY}|#line:{hourly.queue('fetch')}", of_queue=None)
    hourly.harness.advance(HOUR + MINUTE)
    assert hourly.run("fetch") == []
    sweep(hourly)
    assert hourly.run("fetch") == waiting


def test_the_sweep_notices_a_change_that_has_woken_no_line(hourly):
    waiting = hourly.put("fetch", hosts="busy")
    hourly.run("fetch")
    hourly.override(BUSY, rate_limit="10/s")
    hourly.harness.advance(MINUTE / 2)
    assert hourly.run("fetch") == []
    sweep(hourly)
    assert hourly.run("fetch") == waiting


def test_the_sweep_frees_a_parked_call_that_an_earlier_release_has_revoked(hourly):
    (task_id,) = hourly.put("fetch", hosts="busy")
    hourly.run("fetch")
    hourly.harness.change(
        "trigger_effects", f"acme|#task|{task_id}", queue=str(StoredQueue("celery").parked), revoked=True
    )
    sweep(hourly)
    assert hourly.harness.row(f"acme|#task|{task_id}")["queue"] == "celery"


def test_only_overrides_remain_of_idle_keys_but_their_starts_still_count(harness):
    keyed = Keyed(harness, fetch=by_key(Limit("hosts", rate_limit="10/s", concurrency=1, per_key=True)))
    keyed.override(BUSY, concurrency=2)
    keyed.put("fetch", hosts="a")
    running = keyed.claim("fetch")
    keyed.put("fetch", hosts="busy")
    keyed.run("fetch")
    harness.advance(MINUTE / 3)
    sweep(keyed)
    assert keyed.documents() == ["#limit:hosts", f"#limit:hosts|{Key.of('a').digest}", f"#operated:{BUSY}"]
    keyed.finish(running)
    harness.advance(MINUTE / 3)
    sweep(keyed)
    assert keyed.documents() == ["#limit:hosts", f"#operated:{BUSY}"]


def test_a_limiter_in_debt_and_its_line_are_kept_until_both_are_done(hourly):
    waiting = hourly.put("fetch", hosts="busy")
    hourly.run("fetch")
    hourly.harness.advance(HOUR / 2)
    sweep(hourly)
    assert hourly.run("fetch") == []
    hourly.harness.advance(HOUR)
    assert hourly.run("fetch") == waiting
    hourly.harness.advance(2 * HOUR)
    hourly.run("fetch")
    hourly.harness.advance(MINUTE)
    sweep(hourly)
    assert hourly.documents() == ["#limit:hosts"]
