"""The contract of `ConsumerStore` for registrations, leases and cursors, on both stores."""

from tests.observers.store.consumers_contract import *  # noqa: F403 - tests that PostgreSQL runs too
