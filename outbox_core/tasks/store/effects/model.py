"""The reads and audited changes of a tenant's effects that operators use."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.engine.model.effect import (
        Attributes,
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class CreatedEffect:
    """The fields that an effect was created with. Unreadable ones are None or ""."""

    effect_id: str
    seq: int | None
    event_id: str
    kind: str
    sub_id: str
    attributes: Attributes | None


MAX_SCANNED = 1_000
"""Maximum effects scanned per page when filtering by subscription."""


@dataclass(frozen=True, slots=True)
class EffectPage:
    """A page of raw effects. `next_after` is "" on the last page; `looked` counts the effects scanned."""

    rows: Sequence[Mapping[str, Any]]
    next_after: str
    looked: int
