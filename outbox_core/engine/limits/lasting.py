"""Model the permits of a limit with `until="finished"`, which last until their calls have finished.

A call without such a permit waits in its task's *entry queue*. Its claim takes it out of that queue, and records the
permit in its document. It then needs only its other limits to resume. A retry and a replacement keep that record. If
a failed call is restarted, only the claim's id remains, which shows that the permit has ended.

Nothing releases the permit, so no crash can lose one. Each reader of the limiter derives from the call's document
whether it still counts; see `Permit.has_ended`. A call that is being undone counts until its undo has ended.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from outbox_core.engine.limits.quotas import LASTING

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from outbox_core.engine.limits.quotas import Quota

LASTING_PERMIT = "lasting_permit"
"""The field of a call that has the record."""

KEY_AFTER_PERMIT = (
    'a call that has an ordering key and a limit with until="finished" cannot wait for a task with an ordering key, '
    "because a call that waits for its permit may hold that key; remove one of the keys"
)


class LastingPermit(NamedTuple):
    """A call's record of its permit."""

    limiter: str
    """The key of the limiter that has granted it."""
    claim_id: str
    """The claim for which it was granted."""
    queue: str
    """The entry queue that the call has left, in which others may wait for the permit."""


def read_lasting_permit(fields: Mapping[str, Any]) -> LastingPermit | None:
    """Read the record from a document or row. Returns None if it is absent or damaged."""
    stored = fields.get(LASTING_PERMIT)
    if not isinstance(stored, dict):
        return None
    limiter, claim_id, queue = map(stored.get, LastingPermit._fields)
    if isinstance(limiter, str) and isinstance(claim_id, str) and isinstance(queue, str):
        return LastingPermit(limiter, claim_id, queue)
    return None


def has_key_and_permit(held: Collection[str]) -> bool:
    """Return whether the HELD_KEYS of a call include both an ordering key and a lasting limit."""
    return 0 < sum(key.startswith(LASTING) for key in held) < len(held)


def held_limit_text(task_name: str, quota: Quota) -> str:
    """Return why a call is refused whose caller has a permit of its limit. With other keys, they can deadlock too."""
    return (
        f"task {task_name} needs a permit of the limit {quota.name!r}, which a workflow that waits for it keeps "
        "until it has finished, so it might never start; give it another limit"
    )
