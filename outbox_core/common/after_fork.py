"""Continue background work in a forked child."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from outbox_core.common.background import OutboxThread
from outbox_core.common.system import SystemClock

if TYPE_CHECKING:
    from collections.abc import Callable

_DELAY_S = 0.25
"""A child waits this long before it connects, because it may be about to close its files or run another program."""


def resume_in_child(resume: Callable[[], None]) -> None:
    """Call `resume` soon in a thread or greenlet, which inherits neither the caller's tenant nor its transaction."""

    def run() -> None:
        SystemClock().sleep(_DELAY_S)
        resume()

    if _uses_gevent():
        sys.modules["gevent"].spawn(run)
    else:
        OutboxThread(target=run, name="outbox-follow-resume", daemon=True).start()


def _uses_gevent() -> bool:
    """Gunicorn patches only after the fork. A thread that began before that could not share the patched sockets."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is None:
        return False
    return "gunicorn.workers.ggevent" in sys.modules or bool(monkey.is_module_patched("threading"))
