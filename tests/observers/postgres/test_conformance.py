"""The lifecycle conformance suite on PostgreSQL, with and without row-level security."""

import pytest

from tests.observers.postgres.harness import PostgresHarness
from tests.observers.store import (
    consumers_contract,
    dead_letters_contract,
    due_consumers_contract,
    lifecycle_stream_contract,
)

for module in (consumers_contract, dead_letters_contract, due_consumers_contract, lifecycle_stream_contract):
    globals().update({name: test for name, test in vars(module).items() if name.startswith("test_")})

# Here a second writer waits instead of aborting, and the database chooses the event id. See test_writer.py.
del globals()["test_of_two_transactions_that_append_the_later_one_is_rolled_back"]
del globals()["test_an_event_id_that_exists_is_refused_and_its_number_is_given_again"]


@pytest.fixture(params=["outbox", pytest.param("owner", marks=pytest.mark.long)], ids=["role", "owner"])
def harness(request, pg):
    return PostgresHarness(pg, getattr(pg, request.param))
