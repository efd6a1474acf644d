"""Free the locks that a pool process inherits from the worker's other threads, which do not exist in it.

Python does this for logging's own locks, and the project's code uses `PerProcess`. This module covers the streams
that logs are written to, cached properties, Celery's signals, and imports.
"""

from __future__ import annotations

import importlib
import io
import logging
import os
import sys
import threading
from contextlib import suppress
from functools import cache, cached_property, lru_cache
from typing import Any

from celery import signals
from celery.utils.dispatch import Signal


@cache
def free_locks_after_fork() -> None:
    """Apply to every later fork of this process."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(before=_prepare, after_in_child=_free_locks)


def _prepare() -> None:
    """Search in the parent, where the answer is kept for the next fork."""
    _locked_properties(len(sys.modules))


def _free_locks() -> None:
    for stream in _log_streams():
        with suppress(OSError, ValueError):  # It is closed.
            _reset_stream(stream)
    for descriptor in _locked_properties(len(sys.modules)):
        descriptor.lock = threading.RLock()
    for signal in vars(signals).values():
        if isinstance(signal, Signal):
            signal.lock = threading.Lock()
    _abandon_imports()


def _log_streams() -> list[Any]:
    handlers = [reference() for reference in getattr(logging, "_handlerList", ())]
    streams = [getattr(handler, "stream", None) for handler in handlers]
    return [sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__, *streams]


def _reset_stream(stream: Any) -> None:
    """Give a stream a new lock, and discard its unwritten output, which the parent writes.

    Initializing a buffer again does both, and keeps every reference to the stream valid.
    """
    buffer: Any = stream.buffer if isinstance(stream, io.TextIOWrapper) else stream
    if type(buffer) not in {io.BufferedWriter, io.BufferedRandom}:
        return
    raw = buffer.raw
    if raw.closed:
        return
    buffer.__init__(io.BytesIO())
    try:
        stream.flush()  # The text layer has unwritten output of its own.
    finally:
        buffer.__init__(raw)


@lru_cache(maxsize=1)
def _locked_properties(_module_count: int) -> list[Any]:
    """Return the cached properties that have a lock, which all instances share: kombu's, and before Python 3.12 all."""
    classes: dict[int, type] = {}
    unvisited: list[type] = [object]
    while unvisited:
        one = unvisited.pop()
        if id(one) not in classes:
            classes[id(one)] = one
            unvisited += type.__subclasses__(one)
    members = (member for one in classes.values() for member in list(vars(one).values()))
    return [member for member in members if issubclass(type(member), cached_property) and hasattr(member, "lock")]


def _abandon_imports() -> None:
    """Forget the modules that another thread was importing, so that this process imports them itself."""
    locks = getattr(getattr(importlib, "_bootstrap", None), "_module_locks", {})
    for name, reference in list(locks.items()):
        if getattr(reference(), "owner", None) in {None, threading.get_ident()}:
            continue
        del locks[name]
        if getattr(getattr(sys.modules.get(name), "__spec__", None), "_initializing", False):
            del sys.modules[name]
