"""The stored form of audit records."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from pydantic import Field

from outbox_core.common.ids import join_key
from outbox_core.common.times import Time
from outbox_core.engine.model.operator_request import MAX_WHY_CHARS
from outbox_core.engine.mongo.decoding import StoredDocument, Text

if TYPE_CHECKING:
    from collections.abc import Mapping
    from datetime import datetime


@dataclass(frozen=True, slots=True, kw_only=True)
class AuditRecord:
    """What was done, to what, by whom and why. `subject` is a card, or a consumer; `detail` holds ids and counts."""

    tenant_id: str
    audit_id: str
    code: str
    subject: str
    at: datetime
    by: str = ""
    why: str = ""
    detail: Mapping[str, str | int]


class AuditDocument(StoredDocument):
    """An audit record in run_audit."""

    id: str = Field(alias="_id")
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


def decode_audit(document: dict[str, Any]) -> AuditRecord:
    """Decode an audit record. Raises ValueError if it is malformed."""
    values = dict(AuditDocument.model_validate(document))
    return AuditRecord(audit_id=values.pop("id"), **values)
