"""The contract of `ConsumerStore` for dead-lettered deliveries, on both stores."""

from tests.stores.conformance.dead_letters_contract import *  # noqa: F403 - tests that PostgreSQL runs too
