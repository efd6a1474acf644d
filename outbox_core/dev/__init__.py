"""Embedded MongoDB, PostgreSQL and Redis-compatible servers for development and tests.

Each server keeps its data in its own folder across restarts. The supervisor, which also runs Celery processes, ensures
that no child outlives its parent.
"""

from outbox_core.dev.programs import find_mongod, find_postgres, find_redis
from outbox_core.dev.servers import EmbeddedMongo, EmbeddedPostgres, EmbeddedRedis
from outbox_core.dev.supervisor import EmbeddedServerError, Process, Supervisor

__all__ = [
    "EmbeddedMongo",
    "EmbeddedPostgres",
    "EmbeddedRedis",
    "EmbeddedServerError",
    "Process",
    "Supervisor",
    "find_mongod",
    "find_postgres",
    "find_redis",
]
