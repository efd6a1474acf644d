"""Settings that differ between `make test` and `make test-long`."""

import os

LONG = bool(os.environ.get("OUTBOX_TEST_LONG"))
"""Use random inputs and full budgets. Which tests run is decided separately, by the `long` marker."""
