"""A tenant's audit log, stored in run_audit."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from bson import ObjectId
from pydantic import Field

from outbox_core.common.ids import join_key
from outbox_core.common.times import Time
from outbox_core.engine.model.operator_request import MAX_WHY_CHARS
from outbox_core.engine.mongo.client import server_now
from outbox_core.engine.mongo.decoding import StoredDocument, Text
from outbox_core.engine.mongo.documents import decode, raw
from outbox_core.engine.mongo.errors import DUPLICATE_KEY, translated
from outbox_core.engine.mongo.inserts import insert_all
from outbox_core.engine.mongo.transactions import session_of
from outbox_core.engine.store.effects_codec import AUDIT
from outbox_core.errors import ContentionError, InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.model.operator_request import OperatorRequest
    from outbox_core.engine.store.store import Tenant

_AT_ONCE = 1_000


class MongoAuditLog:
    """Immutable records in run_audit. Every call may raise TransientError."""

    def __init__(self, tenant: Tenant) -> None:
        self._tenant = tenant.tenant_id
        self._audit = tenant.database[AUDIT]

    def note(self, code: str, subject: str, request: OperatorRequest, transaction: Transaction, **detail: str) -> None:
        """Record an operator's request in the transaction, unless that operation has been recorded."""
        key = join_key(code, request.operation)
        if audited(transaction, self._tenant, [key]):
            return
        now = server_now(self._audit.database)
        record = audit_document(
            self._tenant, key=key, code=code, subject=subject, at=now, by=request.by, why=request.why, detail=detail
        )
        if not write_audits(transaction, [record]):
            raise ContentionError(f"the audit record of {subject} was written concurrently")

    def rows(self, *, code: str | None = None, subject: str | None = None, limit: int = 100) -> Sequence[AuditRecord]:
        """Return audit records, newest first.

        Malformed documents are skipped.
        """
        asked = {name: value for name, value in (("code", code), ("subject", subject)) if value is not None}
        query = {"tenant_id": self._tenant, **asked}
        with translated():
            found = raw(self._audit).find(query).sort([("at", -1), ("_id", -1)]).limit(limit).batch_size(limit)
            documents = list(found)
        records = []
        for document in documents:
            with suppress(ValueError):
                records.append(AuditRecord.model_validate(decode(document)))
        return records

    def subjects(self, codes: Iterable[str], among: Iterable[str]) -> frozenset[str]:
        """Return the subjects in `among` that have a record with one of `codes`."""
        query = {"tenant_id": self._tenant, "subject": {"$in": list(among)}, "code": {"$in": list(codes)}}
        with translated():
            found = self._audit.find(query, {"_id": 0, "subject": 1}).hint("by_subject").batch_size(_AT_ONCE)
            return frozenset(record["subject"] for record in found)


def fresh_key() -> str:
    """Return a unique audit key, for writes that the consumer document already makes idempotent."""
    return str(ObjectId())


def write_audit(  # noqa: PLR0913 - one argument per stored field
    transaction: Transaction,
    tenant_id: str,
    *,
    key: str,
    code: str,
    subject: str,
    at: datetime,
    by: str = "",
    why: str = "",
    detail: Mapping[str, str | int],
) -> bool:
    """Insert an audit record. Return False if its key exists, which aborts the transaction."""
    record = audit_document(tenant_id, key=key, code=code, subject=subject, at=at, by=by, why=why, detail=detail)
    return write_audits(transaction, [record])


def write_audits(transaction: Transaction, records: Sequence[dict[str, Any]]) -> bool:
    """Insert audit records in one command. Return False if a key exists, which aborts the transaction."""
    refused = insert_all(transaction.database[AUDIT], records, session_of(transaction))
    for rejection in refused:
        if rejection.code != DUPLICATE_KEY:
            subject = records[rejection.index]["subject"]
            raise InvalidInputError(f"the audit record of {subject} cannot be stored: {rejection.reason}")
    return not refused


def audited(transaction: Transaction, tenant_id: str, keys: Sequence[str]) -> frozenset[str]:
    """Return the keys that already have an audit record."""
    query = {"_id": {"$in": [join_key(tenant_id, key) for key in keys]}}
    with translated():
        found = transaction.database[AUDIT].find(query, {"_id": 1}, session=session_of(transaction))
        recorded = {record["_id"] for record in found.hint([("_id", 1)]).batch_size(len(keys) + 1)}
    return frozenset(key for key in keys if join_key(tenant_id, key) in recorded)


class AuditRecord(StoredDocument):
    """What was done, to what, by whom and why. `subject` is a card, or a consumer; `detail` holds ids and counts."""

    audit_id: str = Field(alias="_id")
    tenant_id: str
    code: str
    subject: Text = ""
    at: Time
    by: Text = ""
    why: Text = ""
    detail: dict[str, str | int] = {}


def audit_document(  # noqa: PLR0913 - one argument per stored field
    tenant_id: str,
    *,
    key: str,
    code: str,
    subject: str,
    at: datetime,
    by: str,
    why: str,
    detail: Mapping[str, str | int],
) -> dict[str, Any]:
    """Build the document for an audit record."""
    return {
        "_id": join_key(tenant_id, key),
        "tenant_id": tenant_id,
        "code": code,
        "subject": subject,
        "at": at,
        "by": by[:MAX_WHY_CHARS],
        "why": why[:MAX_WHY_CHARS],
        "detail": dict(detail),
    }
