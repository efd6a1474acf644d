"""What other threads tell the thread that claims. A lost message only delays work, except for `Claimed`."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, TypeAlias

from outbox_core.engine.model.effect import Claim, DueEffect

if TYPE_CHECKING:
    from collections.abc import Container, Hashable, Mapping, Sequence


class Expected(NamedTuple):
    """An effect comes due soon."""

    effect: DueEffect
    cause: Hashable = None
    """If it is given, further messages with the same queue, tenant and cause are ignored until the effect is due."""


class Found(NamedTuple):
    """A poll has found due effects, which the other workers' polls find too."""

    queue: str
    tenant_ids: Sequence[str]


class OthersPolled(NamedTuple):
    """The queues that have another free worker, and whether due effects need this one nevertheless."""

    free_queues: Container[str]
    needed: bool


class PermitFreed(NamedTuple):
    """The effects that were refused a permit may now get one."""

    queue: str
    tenant_id: str


class RunEnded(NamedTuple):
    """A job has left its process after `seconds`. `returning_id` is its effect's id, if that may become due again."""

    seconds: float
    returning_id: str


class Claimed(NamedTuple):
    """A drain or the settler returns the `room` that it took, with the effects that it has stored as claimed."""

    room: int
    claim: Claim
    known: Mapping[str, object]


Notice: TypeAlias = DueEffect | Expected | Found | OthersPolled | PermitFreed | RunEnded
