"""The contract of `MongoLifecycleStream`, on both stores."""

from tests.observers.store.lifecycle_stream_contract import *  # noqa: F403 - tests that PostgreSQL runs too
