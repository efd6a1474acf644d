"""The contract of `ConsumerStore` for dead-lettered deliveries, on both stores."""

from tests.observers.store.dead_letters_contract import *  # noqa: F403 - tests that PostgreSQL runs too
