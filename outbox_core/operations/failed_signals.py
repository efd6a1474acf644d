"""Retry failed signals in the order in which they were sent.

Failures are listed by their time, but a whole page of signals fails at once. A worker may deliver the first ones that
are retried before the next are, so a command holds them all back until it has found the last.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeVar

from outbox_core.common.pages import pages_of
from outbox_core.engine.model.dead_letters import DeadLetter
from outbox_core.engine.model.states import State
from outbox_core.engine.workflows.steps import DELIVER, SIGNAL_ENTITY

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from outbox_core.engine.model.stored import StoredEffect

_Failure = TypeVar("_Failure", DeadLetter, "StoredEffect")


def with_signals_in_order(
    pages: Iterable[Sequence[_Failure]],
    size: int,
    read: Callable[[Sequence[str]], Iterable[StoredEffect]],
    as_listed: Callable[[StoredEffect], _Failure],
) -> Iterator[Sequence[_Failure]]:
    """Yield the pages without the calls of signals, and then those that are still failed, by their positions."""
    positions: dict[str, int] = {}
    for page in pages:
        others, ids = [], []
        for one in page:
            if key := _signal_key(one):
                ids.append(key)
            else:
                others.append(one)
        if ids:
            positions |= {call.effect_id: call.key_position for call in read(ids)}
        yield others
    for keys in pages_of(sorted(positions, key=lambda key: (positions[key], key)), size):
        yield [as_listed(call) for call in read(keys) if call.state == State.FAILED]


def _signal_key(failure: DeadLetter | StoredEffect) -> str:
    """Return the effect id of a signal's call, or "" for any other failure."""
    if isinstance(failure, DeadLetter):
        return failure.letter_id if failure.bot_id in {DELIVER, SIGNAL_ENTITY} else ""
    return failure.effect_id if failure.name in {DELIVER, SIGNAL_ENTITY} else ""
