"""The ids of calls whose callers have not chosen one."""

from __future__ import annotations

import secrets
import time
from typing import Any
from uuid import UUID

from kombu.utils.uuid import uuid

_VERSION = 0x7 << 76
_VARIANT = 0b10 << 62


def new_task_id(app: Any) -> str:
    """Return the default id of a call."""
    return ordered_id(app) or str(uuid())


def ordered_id(app: Any) -> str | None:
    """Return a UUID of version 7, or None if the app uses Celery's ids.

    It begins with the time, so new ids share the last pages of an index. 12 bits hold the fraction of the millisecond,
    which keeps the ids of a loop in order. 62 bits are random.
    """
    installation = getattr(app, "outbox_installation", None)
    if installation is None or not installation.has_ordered_ids:
        return None
    milliseconds, nanoseconds = divmod(time.time_ns(), 1_000_000)
    fraction = (nanoseconds << 12) // 1_000_000
    return str(UUID(int=milliseconds << 80 | _VERSION | fraction << 64 | _VARIANT | secrets.randbits(62)))
