"""Refuse a chord that is too wide for MongoDB's cache.

A chord's start and its end each write a document for every member in one transaction. MongoDB rarely refuses such a
transaction. It usually slows all writes until the transaction has timed out.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.engine.workflows.chord_writes import ChordStarted
from outbox_core.engine.workflows.chords import task_ids
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.canvas.plans import inside, unfold

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.model.effect import NewTask
    from outbox_core.tasks.canvas.plans import Signature

MAX_MEMBERS = 100_000
MEMBERS_IN_SMALLEST_CACHE = 15_000
_SMALLEST_CACHE_BYTES = 256 * 2**20
_KEYED_WEIGHT = 3
"""A member with a key counts this many times, because its call cannot wait in `outbox.store_calls`."""


def require_headers_fit(app: Any, signature: Signature) -> None:
    """Check each chord of a canvas before any call is built, including those that start later."""
    for part in unfold([signature]):
        members = inside(part, "header")
        if len(members) == 1 and members[0].get("subtask_type") == "group":
            members = inside(members[0], "tasks")
        _require_fit(app, len(members), keyed=0)


def require_calls_fit(app: Any, calls: Sequence[NewTask]) -> None:
    """Check the chords that these calls start together."""
    chords = [call.chord_write for call in calls if isinstance(call.chord_write, ChordStarted)]
    member_ids = [task_id for chord in chords for task_id in task_ids(chord.shape)]
    keyed = [call for call in calls if call.members and (call.key or call.unique)]
    _require_fit(app, len(member_ids), len(keyed))


def _require_fit(app: Any, members: int, keyed: int) -> None:
    weight = members + (_KEYED_WEIGHT - 1) * keyed
    if weight <= MEMBERS_IN_SMALLEST_CACHE:
        return
    advice = "give each member several items, for example with chunks()"
    if members > MAX_MEMBERS:
        raise InvalidInputError(f"the chord has {members:,} members, above the limit of {MAX_MEMBERS:,}; {advice}")
    cache_bytes = app.outbox.store.maintenance.cache_bytes()
    if cache_bytes is None:
        return
    limit = MEMBERS_IN_SMALLEST_CACHE * cache_bytes // _SMALLEST_CACHE_BYTES
    if weight > limit:
        counted = f", of which {keyed:,} have a key and count {_KEYED_WEIGHT} times" if keyed else ""
        raise InvalidInputError(
            f"the chord has {members:,} members{counted}, above the limit of {limit:,} for MongoDB's cache of "
            f"{cache_bytes / 2**30:.2f} GB; enlarge the cache, or {advice}"
        )
