"""The contract of `MongoMaintenance` for due consumers, on both stores."""

from tests.observers.store.due_consumers_contract import *  # noqa: F403 - tests that PostgreSQL runs too
