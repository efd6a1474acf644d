"""Each rule of limits accepts a ledger that just keeps it, and rejects one that breaks it."""

import pytest

from tests.oracle import limit_checks
from tests.oracle.limit_ledger import Balance, Call, Change, Ledger, Pause, Run, Scope, Values

ANN = Scope("api", key="ann")
BOB = Scope("api", key="bob")
WHOLE = Scope("api")


def ledger_of(values, starts, costs=(), scopes=(), **records):
    """Each call is sent when it starts, and runs for a second."""
    ledger = Ledger({"api": values}, processes=8, **records)
    for number, at in enumerate(starts):
        cost = costs[number] if costs else 1
        call = Call(number, "ask", "acme", {scopes[number] if scopes else ANN: cost}, sent_at=at)
        ledger.calls.append(call)
        ledger.runs.append(Run(call, at, at + 1, is_complete=True))
    return ledger


def broken(ledger):
    return {line.partition(":")[0] for line in limit_checks.violations(ledger)}


def change(scope, value, at):
    return Change(scope, value, at, at + 0.01)


def test_concurrency_is_counted_for_each_key():
    assert broken(ledger_of(Values(concurrency=1), [1, 2])) == set()
    assert broken(ledger_of(Values(concurrency=1), [1, 1.9], scopes=[ANN, BOB])) == set()
    assert broken(ledger_of(Values(concurrency=1), [1, 1.9])) == {"concurrency"}


@pytest.mark.parametrize(("scope", "expected"), [(ANN, set()), (WHOLE, set()), (BOB, {"concurrency"})])
def test_an_override_applies_to_its_scope(scope, expected):
    overrides = [change(scope, Values(concurrency=2), 0)]
    assert broken(ledger_of(Values(concurrency=1), [1, 1.5], overrides=overrides)) == expected


def test_the_override_of_a_key_wins_until_it_is_reset():
    overrides = [change(ANN, Values(concurrency=1), 0), change(WHOLE, Values(concurrency=2), 0.1)]
    assert broken(ledger_of(Values(concurrency=1), [1, 1.5], overrides=overrides)) == {"concurrency"}
    assert broken(ledger_of(Values(concurrency=1), [1, 1.5], overrides=[*overrides, change(ANN, None, 0.2)])) == set()


def test_a_rate_allows_its_burst_and_no_more():
    assert broken(ledger_of(Values(rate=1, burst=3), [1, 1, 1, 2, 3])) == set()
    assert broken(ledger_of(Values(rate=1, burst=3), [1, 1, 1, 1])) == {"rate"}
    assert broken(ledger_of(Values(rate=1), [1 + 0.9 * number for number in range(20)])) == {"rate"}


def test_a_cost_is_paid_after_its_start():
    assert broken(ledger_of(Values(rate=1), [1, 2, 12], costs=[1, 10, 1])) == set()
    assert broken(ledger_of(Values(rate=1), [1, 2, 11], costs=[1, 10, 1])) == {"rate"}


def test_reported_costs_count():
    assert broken(ledger_of(Values(rate=1), [1, 3], costs=[10, 1], reports=[change(ANN, -8, 1.5)])) == set()
    assert broken(ledger_of(Values(rate=1), [1, 3], reports=[change(ANN, 8, 1.5)])) == {"rate"}


def test_nothing_starts_during_a_hold():
    holds = [change(WHOLE, 5, 1)]
    assert broken(ledger_of(Values(rate=1), [6], holds=holds)) == set()
    assert broken(ledger_of(Values(rate=1), [3], holds=holds, releases=[change(WHOLE, None, 2)])) == set()
    assert broken(ledger_of(Values(rate=1), [3], holds=holds, releases=[change(ANN, None, 2)])) == {"hold"}


@pytest.mark.parametrize(("owed", "kills", "expected"), [(1, [], set()), (2, [], {"waste"}), (2, [0.5], set())])
def test_only_a_kill_may_waste_rate(owed, kills, expected):
    balances = [Balance(at, ANN, owed) for at in (1.1, 1.5)]
    assert broken(ledger_of(Values(rate=0.1), [1], balances=balances, kills=kills)) == expected


@pytest.mark.parametrize(
    ("records", "expected"),
    [
        ({}, {"idle"}),
        ({"holds": [change(ANN, 8, 1)]}, set()),
        ({"holds": [change(BOB, 8, 1)]}, {"idle"}),
        ({"pauses": [Pause("ask", "", 1, 9)]}, set()),
        ({"pauses": [Pause("", "bolt", 1, 9)]}, {"idle"}),
        ({"kills": [1]}, set()),
    ],
)
def test_a_call_needs_a_reason_to_wait(records, expected):
    ledger = ledger_of(Values(rate=1), [10], **records)
    ledger.calls[0].sent_at = 1
    assert broken(ledger) == expected


def test_a_call_must_start_in_time_and_complete_once():
    ledger = ledger_of(Values(concurrency=1), [3])
    (call,) = ledger.calls
    call.sent_at = 1
    call.within_s = 1
    ledger.runs = [Run(call, 3, 4), Run(call, 5, 6)]
    assert broken(ledger) == {"starved", "lost", "repeated"}


def test_a_loop_of_commands_is_reported():
    ledger = ledger_of(Values(rate=1), [1])
    assert not list(limit_checks.busy_workers(ledger, [(4 + number / 50, "worker") for number in range(200)]))
    assert list(limit_checks.busy_workers(ledger, [(4 + number / 100, "worker") for number in range(200)]))


def test_only_overrides_and_whole_limits_remain():
    ledger = ledger_of(Values(rate=1), [1], overrides=[change(ANN, Values(rate=2), 0)])
    whole = {"_id": "#limit:api"}
    override = {"_id": "#operated:#limit:api|digest", "override": {"values": {}}}
    assert not list(limit_checks.leftovers(ledger, [whole, override]))
    assert list(limit_checks.leftovers(ledger, [whole]))
    assert list(limit_checks.leftovers(ledger, [whole, override, {"_id": "#limit:api|digest"}]))
