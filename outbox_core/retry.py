"""Ask a store again while it does not answer, up to a bound."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeVar

from outbox_core.domain.errors import AccessDeniedError, TransientError

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.ports.runtime import Clock

_T = TypeVar("_T")

_FIRST_PAUSE = 0.02
_LONGEST_PAUSE = 1.0


def retry_transient(clock: Clock, give_up: float, call: Callable[[], _T], *, retry_denied: bool = False) -> _T:
    """Call until it does not raise TransientError, pausing longer each time; raise the last one from `give_up` on.

    `give_up` is on the clock's monotonic time. The call must be one that may be repeated. AccessDeniedError is
    raised at once unless `retry_denied` is set, which is for writes whose loss would repeat finished work.
    """
    pause = _FIRST_PAUSE
    while True:
        try:
            return call()
        except TransientError as error:
            if clock.monotonic() + pause >= give_up or (isinstance(error, AccessDeniedError) and not retry_denied):
                raise
        clock.sleep(pause)
        pause = min(2 * pause, _LONGEST_PAUSE)
