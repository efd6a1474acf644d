"""The contract of `MongoLifecycleStream`, on both stores."""

from tests.stores.conformance.lifecycle_stream_contract import *  # noqa: F403 - tests that PostgreSQL runs too
