"""The result backend of `OutboxTest`."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Any
from unittest import mock

from celery.app import trace
from celery.backends.cache import CacheBackend

if TYPE_CHECKING:
    from collections.abc import Iterator


@contextmanager
def results_in_memory(app: Any) -> Iterator[None]:
    """Give the app an empty in-memory result backend during the block, in every thread."""
    trace._install_stack_protection()  # noqa: SLF001 - as in a worker; a task otherwise gets a copy of its request
    backend = CacheBackend(app, backend="memory")
    backend.client.cache = {}
    with mock.patch.object(app, "_backend_cache", backend):
        yield
