"""Embedded MongoDB, PostgreSQL and Redis-compatible servers for development and tests.

Each server keeps its data in its own folder across restarts. The supervisor, which also runs Celery processes, ensures
that no child outlives its parent.
"""

from outbox_core.embedded.errors import EmbeddedServerError
from outbox_core.embedded.mongo import EmbeddedMongo
from outbox_core.embedded.postgres import EmbeddedPostgres
from outbox_core.embedded.programs import find_mongod, find_postgres, find_redis
from outbox_core.embedded.redis import EmbeddedRedis
from outbox_core.embedded.supervisor import Process, Supervisor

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
