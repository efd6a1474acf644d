"""Decides when an asynchronous exception can safely interrupt the driver."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from types import FrameType

_DRIVER = frozenset({"pymongo", "bson", "gridfs"})
_WAITING = "pymongo.network_layer"
"""Safe to interrupt: any exception during network I/O makes the driver close the connection."""


def may_interrupt(frame: FrameType | None) -> bool:
    """Return whether an asynchronous exception may be raised in this frame.

    Between a request and its response, the driver would return the connection to the pool with the response unread. The
    next command on it, possibly a transaction abort, would fail. In logging code, a lock could stay held. Both windows
    are brief.
    """
    while frame is not None:
        module = str(frame.f_globals.get("__name__", ""))
        root = module.partition(".")[0]
        if module == _WAITING:
            return True
        if root in _DRIVER or root == "logging":
            return False
        if root not in sys.stdlib_module_names:
            # User code, even if called by the driver.
            return True
        frame = frame.f_back
    return True
