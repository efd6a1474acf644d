"""The flow checks detect what they are for."""

from datetime import UTC, datetime, timedelta

from tests.oracle.flow_checks import occurrence_violations, order_violations, peak_leases, rate_violations

START = datetime(2030, 1, 1, tzinfo=UTC)


def row(seq, state="claimed", second=0):
    at = START + timedelta(seconds=second)
    times = {"claimed_at": at, "updated_at": at, "not_before": at + timedelta(seconds=10)}
    return {"_id": seq, "seq": seq, "state": state, "claims": 1, **times}


def test_order():
    assert not list(order_violations([row(1), row(1, "done"), row(2)], bool))
    assert list(order_violations([row(2), row(2, "done"), row(1)], bool))
    assert list(order_violations([row(1), row(1, "pending"), row(2)], bool))


def test_leases():
    assert peak_leases([row(1), row(1, "done"), row(2), row(3, second=10)]) == 1
    assert peak_leases([row(1), row(2, second=9)]) == 2


def test_rate():
    assert not list(rate_violations([row(n, second=n) for n in range(50)], 1))
    assert list(rate_violations([row(n, second=n * 0.9) for n in range(50)], 1))


def test_occurrences():
    first, second, third = (START + timedelta(minutes=n) for n in range(3))
    assert not list(occurrence_violations([first, second], first, third))
    assert len(list(occurrence_violations([first, first], first, third))) == 2
