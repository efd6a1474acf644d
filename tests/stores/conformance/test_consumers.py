"""The contract of `ConsumerStore` for registrations, leases and cursors, on both stores."""

from tests.stores.conformance.consumers_contract import *  # noqa: F403 - tests that PostgreSQL runs too
