"""Recognize the kinds of SQL session, without importing a library that the application does not use."""

from __future__ import annotations

from typing import Any

from outbox_core.common.user_code import is_loaded_instance


def unscoped(session: Any) -> Any:  # noqa: ANN401 - SQLAlchemy is not imported
    """Return the session that a SQLAlchemy registry holds for this thread or asyncio task, or else the argument."""
    is_registry = is_loaded_instance(session, "sqlalchemy.orm", "scoped_session") or is_loaded_instance(
        session, "sqlalchemy.ext.asyncio", "async_scoped_session"
    )
    return session() if is_registry else session


def is_async_sql_session(session: object) -> bool:
    """Return whether the statements of a session, which is not a registry, must be awaited."""
    return (
        is_loaded_instance(session, "psycopg", "AsyncConnection")
        or is_loaded_instance(session, "sqlalchemy.ext.asyncio", "AsyncSession")
        or is_loaded_instance(session, "sqlalchemy.ext.asyncio", "AsyncConnection")
    )
