"""The document format and state transitions of in-memory effects."""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING

from outbox_core.common.ids import split_key
from outbox_core.common.limits import MAX_HISTORY, MAX_HISTORY_ERROR_CHARS
from outbox_core.effects.model import LAUNCH, TASK, Effect, StoredCall, key_of
from outbox_core.effects.outcomes import TransitionValues
from outbox_core.effects.states import (
    LIVE,
    RECLAIM,
    REPLAY,
    UNBLOCK,
    Attempts,
    Edge,
    Fence,
    Flag,
    Guard,
    NotBefore,
    State,
)
from outbox_core.errors import InvalidInputError, InvariantError, UnstorableRowError
from outbox_core.stores.memory.clock import truncated
from outbox_core.stores.memory.documents import Fields, attributes_of, storable_document

if TYPE_CHECKING:
    from outbox_core.effects.model import NewEffect
    from outbox_core.stores.memory.database import Document


def new_document(effect: NewEffect, now: datetime) -> Document:
    """Build the document for a new effect. Raises UnstorableRowError if it cannot be stored."""
    try:
        if effect.attributes is not None:
            effect.attributes.require_storable("the set of event attributes")
        attributes = None if effect.attributes is None else effect.attributes.document()
        row = storable_document(
            {
                "_id": effect.effect_id,
                "tenant_id": effect.tenant_id,
                "seq": effect.seq,
                "event_id": effect.event_id,
                "kind": effect.kind,
                "attributes": attributes,
                "sub_id": effect.sub_id,
                "bot_id": effect.bot_id,
                "claims": int(effect.again),
                "due_at": now,
                "rank": 0,
                "claim_id": None,
                "runs_alone": False,
                "trace": dict(effect.trace),
                "created_at": now,
            }
        )
    except (ValueError, InvalidInputError) as error:
        raise UnstorableRowError(f"an effect of event {effect.event_id} cannot be stored: {error}") from error
    values = TransitionValues(error=effect.error, error_class=effect.error_class)
    return apply_edge(row, effect.birth, truncated(now), values) | effect.flow_fields()


def may_take(row: Document, edge: Edge, now: datetime, claim_id: str = "") -> bool:
    """Return whether the effect satisfies the edge's source state, fence and guard."""
    if edge.fence is Fence.HOLD and not claim_id:
        raise InvariantError(f"{edge.name} without a claim_id")
    if row.get("state") not in edge.sources:
        return False
    if claim_id and edge.fence is not Fence.MINT and row.get("claim_id") != claim_id:
        return False
    match edge.guard:
        case Guard.NONE | Guard.RESTORED:
            return True
        case Guard.DUE | Guard.LEASE_OVER:
            due = due_time(row)
            return due is not None and due <= now
        case Guard.MALFORMED:
            return bool(claim_id) or due_time(row) is None


def apply_edge(row: Document, edge: Edge, now: datetime, values: TransitionValues) -> Document:  # noqa: C901, PLR0912, PLR0915 - one branch per field
    """Return the effect after a transition, preserving unrelated fields."""
    moved = {**row, "state": edge.target.value, "updated_at": now}
    match edge.attempts:
        case Attempts.KEEP:
            pass
        case Attempts.SPEND:
            moved["attempts"] = count_of(row, "attempts") + 1
        case Attempts.RESET:
            moved = {name: moved[name] for name in moved if name not in {"retries", "revoked"}} | {"attempts": 0}
    if values.retry is not None:
        moved |= values.retry.call_fields()
    if "ordering_key" in row:
        _pass_key(moved, edge)
    moved |= values.placement.fields() if values.placement else {}
    if edge.fence is Fence.MINT:
        moved.update(
            claim_id=values.claim_id,
            claimed_by=values.worker,
            claimed_at=now,
            # A malformed count may hide an earlier claim, and a first claim skips the check for a finished run.
            claims=count_of(row, "claims", unreadable=1) + 1,
        )
    if edge.due_at is Flag.SET:
        moved["due_at"] = row["not_before"]
    match edge.not_before:
        case NotBefore.KEEP:
            pass
        case NotBefore.NOW:
            moved["not_before"] = now
        case NotBefore.AT_LEAST_NOW:
            moved["not_before"] = max(row["not_before"], now)
        case NotBefore.LEASE:
            ends = now + values.duration
            # A renewal never shortens a lease.
            moved["not_before"] = ends if edge.fence is Fence.MINT else max(due_time(row) or ends, ends)
        case NotBefore.DELAY:
            moved["not_before"] = now + values.duration
        case NotBefore.GIVEN_BACK:
            moved["not_before"] = row.get("due_at") or row["not_before"]
    match edge.runs_alone:
        case Flag.KEEP:
            pass
        case Flag.SET:
            moved["runs_alone"] = True
        case Flag.CLEAR:
            moved["runs_alone"] = False
    if edge.consumed is Flag.SET:
        moved["consume_marked"] = True
    if edge.done_at is Flag.SET:
        moved["done_at"] = now
    if edge.waiting is Flag.SET:
        moved["waiting_since"] = row.get("waiting_since") or now
    for name, flag in (("done_at", edge.done_at), ("waiting_since", edge.waiting)):
        if flag is Flag.CLEAR:
            moved.pop(name, None)
    if values.outcome:
        moved["outcome"] = values.outcome
    if values.error:
        moved.update(last_error=values.error, error_class=values.error_class, traceback=values.traceback)
        if not values.traceback:
            del moved["traceback"]
    if edge is RECLAIM:
        moved["claim_id"] = None
        if row.get("claimed_by") in values.stopped_workers:
            moved["attempts"] = row.get("attempts")
            moved["runs_alone"] = row.get("runs_alone", False)
    if edge.remembered:
        moved["history"] = _history(row, edge, now, values)
    return moved


def _pass_key(row: Document, edge: Edge) -> None:
    """Take or free the ordering key; see `Edge`."""
    if edge is UNBLOCK:
        row["key_held"] = True
    elif edge is REPLAY or edge.target in {State.DONE, State.FAILED}:
        row["key_changed"] = True
    if edge is REPLAY and not row.get("key_held"):
        row["state"] = State.BLOCKED.value
    elif edge.target is State.DONE or (edge.target is State.FAILED and not row.get("dead_blocks")):
        row.pop("key_held", None)


def _history(row: Document, edge: Edge, now: datetime, values: TransitionValues) -> list[Document]:
    """Return the history with the current claim and its outcome appended, limited to MAX_HISTORY entries."""
    said = {"error": values.error[:MAX_HISTORY_ERROR_CHARS], "error_class": values.error_class}
    asked = {"by": values.by, "why": values.why, "operation": values.operation}
    entry: Document = {
        "edge": edge.name,
        "at": now,
        **{name: row[name] for name in ("claimed_by", "claimed_at", "claim_id") if name in row},
        **{name: text for name, text in {**said, **asked}.items() if text},
    }
    so_far = row.get("history")
    return [*(so_far if isinstance(so_far, list) else []), entry][-MAX_HISTORY:]


def due_time(row: Document) -> datetime | None:
    """Return a live effect's due time, or None if it is settled or the time is invalid."""
    due = row.get("not_before")
    return due if row.get("state") in LIVE and isinstance(due, datetime) else None


def count_of(row: Document, name: str, unreadable: int = 0) -> int:
    """Return a counter, with a default if it is invalid so that the effect can be claimed and dead-lettered."""
    value = row.get(name)
    return value if isinstance(value, int) and not isinstance(value, bool) else unreadable


def effect_of(row: Document) -> Effect:
    """Decode a claimed effect. Raises ValueError if it is malformed (E45).

    The key must match the fields, which rejects an effect forged under another event's key. If only the tenant differs,
    `owner` reports the key's tenant and execution rejects the effect.
    """
    fields = Fields(row)
    effect_id, event_id, sub_id = fields.text("_id", None), fields.text("event_id", None), fields.text("sub_id")
    kind = fields.text("kind") or LAUNCH
    owner = split_key(effect_id)[0]
    if key_of(kind, owner, event_id, sub_id) not in {effect_id, None}:
        raise ValueError("the key does not match the effect's kind, tenant, event and subscription")
    created_at = fields.instant("created_at")
    call = StoredCall(fields.text("message"), fields.count("retries"), row.get("revoked") is True)
    return Effect(
        effect_id=effect_id,
        owner=owner,
        tenant_id=fields.text("tenant_id", None),
        seq=fields.number("seq"),
        event_id=event_id,
        kind=kind,
        attributes=attributes_of(fields.nested("attributes")),
        sub_id=sub_id,
        bot_id=fields.text("bot_id"),
        attempts=fields.count("attempts"),
        claims=fields.count("claims"),
        due_at=fields.instant_or_none("due_at") or created_at,
        created_at=created_at,
        waiting_since=fields.instant_or_none("waiting_since"),
        consume_marked=row.get("consume_marked") is True,
        trace=fields.carrier("trace"),
        rank=fields.number("rank") if "rank" in row else 0,
        queue=fields.text("queue"),
        ordering_key=fields.text("ordering_key"),
        runs_alone=row.get("runs_alone") is True,
        call=call if kind == TASK else None,
    )
