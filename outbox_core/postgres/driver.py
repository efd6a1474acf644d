"""The driver of the outbox's own connections: psycopg or, where it is not installed, psycopg2.

Installing psycopg would make Django use it, so a project on psycopg2 must not need it.
"""

from __future__ import annotations

from enum import IntEnum
from typing import TYPE_CHECKING

__all__ = ["DATA_ERRORS", "DriverConnection", "Error", "Rollback", "Status", "errors", "parse_url"]

if TYPE_CHECKING:
    from outbox_core.postgres.on_psycopg import DATA_ERRORS, DriverConnection, Error, Rollback, errors, parse_url
else:
    try:
        from outbox_core.postgres import on_psycopg as _driver
    except ImportError:
        from outbox_core.postgres import on_psycopg2 as _driver
    DATA_ERRORS = _driver.DATA_ERRORS
    DriverConnection = _driver.DriverConnection
    Error = _driver.Error
    Rollback = _driver.Rollback
    errors = _driver.errors
    parse_url = _driver.parse_url


class Status(IntEnum):
    """A connection's transaction status, as libpq numbers it."""

    IDLE = 0
    ACTIVE = 1
    INTRANS = 2
    INERROR = 3
    UNKNOWN = 4
