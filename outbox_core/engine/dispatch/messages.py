"""Define the messages that other threads send to the claimer. A lost one only delays work, except for `Claimed`."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, TypeAlias

from outbox_core.engine.model.effect import Claim, DueEffect

if TYPE_CHECKING:
    from collections.abc import Container, Hashable, Mapping, Sequence


class Expected(NamedTuple):
    """A message that an effect comes due soon."""

    effect: DueEffect
    cause: Hashable = None
    """If it is given, further messages with the same queue, tenant and cause are ignored until the effect is due."""


class Found(NamedTuple):
    """A message that a poll has found due effects. The polls of other workers find them too."""

    queue: str
    tenant_ids: Sequence[str]


class OthersPolled(NamedTuple):
    """A message with what a poll has shown about the other workers."""

    free_queues: Container[str]
    """The queues that have another free worker."""
    needed: bool
    """Whether the due effects need this worker nevertheless."""


class PermitFreed(NamedTuple):
    """A message that the effects that were refused a permit may now get one."""

    queue: str
    tenant_id: str


class RunEnded(NamedTuple):
    """A message that a job has ended after running for `seconds`."""

    seconds: float
    returning_id: str
    """The id of the job's effect if it may become due again, or ""."""


class Claimed(NamedTuple):
    """A message with the effects that another thread has stored as claimed."""

    room: int
    """The room that the thread had reserved, and now gives back."""
    claim: Claim
    known: Mapping[str, object]
    """See `Accepting.known`."""


Notice: TypeAlias = DueEffect | Expected | Found | OthersPolled | PermitFreed | RunEnded
