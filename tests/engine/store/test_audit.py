"""The contract of `MongoAuditLog`, on both stores."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING

import pytest

from outbox_core.engine.store.audit import MongoAuditLog
from outbox_core.errors import ContentionError
from outbox_core.observers.events import CARD_DELETED, CARD_RESTORED
from outbox_core.observers.store.stream import MongoLifecycleStream
from tests.harness.lifecycle import AUDIT, deletion
from tests.harness.surroundings import as_observed

if TYPE_CHECKING:
    from outbox_core.engine.store.store import Tenant
    from outbox_core.observers.events import LifecycleChange, LifecycleEvent
    from tests.harness.base import Harness


def record(store: Tenant, change: LifecycleChange, by: str = "ann", why: str = "done") -> LifecycleEvent:
    with store.transactions.begin() as transaction:
        event = as_observed(store).stream.append(change, transaction)
        store.part(MongoLifecycleStream).audit(event, by, why, transaction)
        transaction.commit()
    return event


@pytest.mark.promise("L01")
def test_a_change_has_one_audit_record_with_who_made_it_and_ids_and_counts(harness: Harness) -> None:
    event = record(harness.acme, deletion(1))
    (row,) = harness.acme.part(MongoAuditLog).rows()
    assert (row.tenant_id, row.code, row.subject, row.by, row.why) == ("acme", CARD_DELETED, "c1", "ann", "done")
    assert dict(row.detail) == {"event_id": event.event_id, "sequence": 1}
    assert abs(row.at - harness.now()) < timedelta(minutes=1)


@pytest.mark.promise("L01")
def test_an_audit_record_is_rolled_back_with_its_transaction(harness: Harness) -> None:
    with harness.acme.transactions.begin() as transaction:
        event = as_observed(harness.acme).stream.append(deletion(1), transaction)
        harness.acme.part(MongoLifecycleStream).audit(event, "ann", "", transaction)
    assert harness.raw(AUDIT) == []
    assert list(harness.acme.part(MongoAuditLog).rows()) == []


@pytest.mark.promise("L02")
def test_a_second_audit_record_of_one_event_is_refused_and_aborts_its_transaction(harness: Harness) -> None:
    event = record(harness.acme, deletion(1))
    store = harness.acme
    with store.transactions.begin() as transaction:
        as_observed(store).stream.append(deletion(2), transaction)
        with pytest.raises(ContentionError):
            store.part(MongoLifecycleStream).audit(event, "bob", "again", transaction)
    assert [row.by for row in store.part(MongoAuditLog).rows()] == ["ann"]
    assert as_observed(store).stream.head() == 1


def test_audit_records_come_newest_first_by_code_and_by_subject(harness: Harness) -> None:
    for number in (1, 2, 3):
        record(harness.acme, deletion(number))
        harness.advance(timedelta(seconds=1))
    record(harness.acme, deletion(2, event_type=CARD_RESTORED))
    audit = harness.acme.part(MongoAuditLog)
    assert [row.subject for row in audit.rows()] == ["c2", "c3", "c2", "c1"]
    assert [row.subject for row in audit.rows(limit=2)] == ["c2", "c3"]
    assert [row.subject for row in audit.rows(code=CARD_DELETED)] == ["c3", "c2", "c1"]
    assert [row.code for row in audit.rows(subject="c2")] == [CARD_RESTORED, CARD_DELETED]
    assert [row.code for row in audit.rows(subject="c2", code=CARD_DELETED)] == [CARD_DELETED]
    assert list(harness.other.part(MongoAuditLog).rows()) == []


def test_subjects_are_listed_by_the_codes_of_their_audit_records(harness: Harness) -> None:
    event = record(harness.acme, deletion(1))
    audit, subject = harness.acme.part(MongoAuditLog), event.task_id
    assert audit.subjects([CARD_RESTORED, CARD_DELETED], [subject, "none"]) == {subject}
    assert audit.subjects([CARD_RESTORED], [subject]) == frozenset()
    assert audit.subjects([CARD_DELETED], []) == frozenset()
