"""The stored form of audit records."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from pydantic import Field

from outbox_core.common.ids import join_key
from outbox_core.common.times import Time
from outbox_core.engine.model.operator_request import MAX_WHY_CHARS
from outbox_core.engine.mongo.decoding import StoredDocument, Text

if TYPE_CHECKING:
    from collections.abc import Mapping
    from datetime import datetime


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
