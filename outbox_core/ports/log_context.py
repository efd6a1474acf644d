"""Log fields for the current effect, claim, slice or drain.

They are local to the thread or async task that binds them, and never affect behaviour.
"""

from __future__ import annotations

from contextlib import contextmanager
from contextvars import ContextVar
from types import MappingProxyType
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

_NOTHING: Mapping[str, str] = MappingProxyType({})
_bound: ContextVar[Mapping[str, str]] = ContextVar("outbox_log_context", default=_NOTHING)


@contextmanager
def bound(**names: str) -> Iterator[None]:
    """Add log fields for a block. Inner values override outer ones, and empty strings are ignored."""
    token = _bound.set({**_bound.get(), **{name: text for name, text in names.items() if text}})
    try:
        yield
    finally:
        _bound.reset(token)


def log_context() -> Mapping[str, str]:
    """Return the bound fields: any of tenant, worker, claim_id, effect_id, event_id, bot, attempt and consumer."""
    return _bound.get()
