"""Boards, cards, and how external changes apply to a card."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from outbox_core.observers.cards import Card, LabelChange

if TYPE_CHECKING:
    from collections.abc import Iterable
    from datetime import datetime


_OTHER_LABELS = ""
_MAX_LABEL_CHANGES = 300


@dataclass(frozen=True, slots=True, kw_only=True)
class Binding:
    """Where a board's moves are projected: `kind` selects the projector, which receives `target`."""

    kind: str
    target: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Board:
    """A board with its ordered columns (the states of its cards) and optional binding.

    `version` increases with each write; 0 means not stored yet.
    """

    tenant_id: str
    board_id: str
    columns: tuple[str, ...] = ()
    binding: Binding | None = None
    version: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class CardChange:
    """The card fields reported by one delivery. None means not reported.

    Labels change only by additions and removals, so a stale list cannot restore a removed label. `opening_labels` is
    the full list, used only if the delivery creates the card. `from_state` is the reported previous state and does not
    modify the card.
    """

    card_id: str
    at: datetime
    board: str | None = None
    title: str | None = None
    body: str | None = None
    state: str | None = None
    assignee: str | None = None
    link: str | None = None
    repo: str | None = None
    author: str | None = None
    from_state: str | None = None
    archived: bool | None = None
    dated: bool = True
    opening_labels: tuple[str, ...] | None = None
    labels_added: tuple[str, ...] = ()
    labels_removed: tuple[str, ...] = ()
    deletes: bool = False


_FIELDS = ("board", "title", "body", "state", "assignee", "link", "repo", "author")


def apply_change(tenant_id: str, card: Card | None, change: CardChange) -> Card:
    """Return the card with the change applied. Idempotent.

    A change strictly older than the card only fills empty fields (real deliveries often share a second). Changes to
    each label are ordered separately. A deleted card stays deleted.
    """
    card = _relabel(card or _first_seen(tenant_id, change), change)
    stale = card.changed_at is not None and change.at < card.changed_at
    reported = {name: value for name in _FIELDS if (value := getattr(change, name)) is not None}
    fields = {name: value for name, value in reported.items() if not (stale and getattr(card, name))}
    return replace(
        card,
        **fields,
        changed_at=card.changed_at if stale else change.at,
        archived_at=card.archived_at if stale or change.archived is None else _archived_at(card, change),
        deleted_at=card.deleted_at or (change.at if change.deletes else None),
    )


def _first_seen(tenant_id: str, change: CardChange) -> Card:
    labels = with_labels((), change.opening_labels or (), ())
    listed = (_OTHER_LABELS, *labels) if change.dated and change.opening_labels is not None else ()
    changes = tuple(LabelChange(label.casefold(), change.at, present=label != _OTHER_LABELS) for label in listed)
    return Card(tenant_id=tenant_id, card_id=change.card_id, labels=labels, label_changes=changes)


def _relabel(card: Card, change: CardChange) -> Card:
    """Apply each label change that is neither out of date nor already applied.

    GitHub reports one labelling both in a list and as `labeled`. Applying both would re-arm a consumed label.
    """
    newest = {entry.label: entry for entry in card.label_changes}

    def is_new(label: str, *, present: bool) -> bool:
        if not change.dated:
            return True
        entry = LabelChange(label.casefold(), change.at, present)
        last = newest.get(entry.label) or newest.get(_OTHER_LABELS)
        if last is not None and (entry.at < last.at or entry == last):
            return False
        newest[entry.label] = entry
        return True

    added = [label for label in change.labels_added if is_new(label, present=True)]
    removed = [label for label in change.labels_removed if is_new(label, present=False)]
    kept = sorted(newest.values(), key=lambda entry: (entry.at, entry.label))[-_MAX_LABEL_CHANGES:]
    return replace(card, labels=with_labels(card.labels, added, removed), label_changes=tuple(kept))


def _archived_at(card: Card, change: CardChange) -> datetime | None:
    return (card.archived_at or change.at) if change.archived else None


def with_labels(labels: Iterable[str], added: Iterable[str], removed: Iterable[str]) -> tuple[str, ...]:
    """Add and remove labels case-insensitively. A label keeps its first spelling."""
    kept = {label.casefold(): label for label in labels}
    for label in added:
        kept.setdefault(label.casefold(), label)
    for label in removed:
        kept.pop(label.casefold(), None)
    return tuple(kept.values())


def without_labels(card: Card, consumed: Iterable[str]) -> Card | None:
    """Return the card without the `consumed` labels, or None if it lacks any of them.

    Case is folded as in matching, so the label consumed is always the one that the subscription matched.
    """
    wanted = frozenset(label.casefold() for label in consumed)
    carried = frozenset(label.casefold() for label in card.labels)
    if not wanted <= carried:
        return None
    return replace(card, labels=tuple(label for label in card.labels if label.casefold() not in wanted))
