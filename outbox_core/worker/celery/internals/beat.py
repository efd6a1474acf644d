"""Patches of beat's scheduler."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable


def wrap_tick(scheduler: Any, wrap: Callable[..., Any]) -> None:
    """Replace the `tick` of beat's scheduler in the same way. Beat sends no signal while it runs."""
    scheduler.tick = partial(wrap, scheduler.tick)


def wrap_sending(scheduler: Any, apply_entry: Callable[..., Any], apply_async: Callable[..., Any]) -> None:
    """Replace the methods that send a due entry in the same way. RedBeat calls only the second."""
    scheduler.apply_entry = partial(apply_entry, scheduler.apply_entry)
    scheduler.apply_async = partial(apply_async, scheduler.apply_async)
