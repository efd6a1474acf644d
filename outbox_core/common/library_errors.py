"""Explain an error that an untested version of a library has caused, at no cost while there is none."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator


@contextmanager
def explaining_missing_names(*packages: str) -> Iterator[None]:
    """Turn an ImportError or AttributeError in the block into a ConfigurationError, if a library lacks a name.

    The libraries are these packages, or else all that are in use.
    """
    try:
        yield
    except (ImportError, AttributeError):
        from outbox_core.common.libraries import require_libraries  # noqa: PLC0415 - a sender does not load it

        require_libraries(*packages)
        raise
