"""A reused database shows nothing of the test that had it before."""

from contextlib import closing

import pytest
from pymongo import MongoClient

from outbox_core.schema.steps import pending_steps
from tests.harness.prepared import PreparedDatabases
from tests.harness.upgrading import EFFECTS, write

CHANGES = {
    "dropped index": lambda database: database[EFFECTS].drop_index("due"),
    "added index": lambda database: database[EFFECTS].create_index("own"),
    "dropped collection": lambda database: database[EFFECTS].drop(),
    "validator": lambda database: database.command("collMod", EFFECTS, validator={}),
    "forgotten step": lambda database: database["schema_versions"].delete_one({"_id": 1}),
}


@pytest.fixture
def databases(mongo_server):
    with closing(PreparedDatabases(mongo_server.url)) as prepared:
        yield prepared


@pytest.fixture
def client(mongo_server):
    with MongoClient(mongo_server.url) as opened:
        yield opened


def test_a_database_is_reused_with_its_schema_and_without_its_data(databases, client):
    with databases.borrowed() as first:
        write(client[first])
        write(client[first], "own")
    with databases.borrowed() as second, databases.borrowed() as third:
        assert first == second != third
        assert not pending_steps(client[second])
        assert client[second][EFFECTS].count_documents({}) == 0
        assert "own" not in client[second].list_collection_names()


@pytest.mark.parametrize("change", CHANGES)
def test_a_database_whose_schema_has_changed_is_dropped(databases, client, change):
    with databases.borrowed() as name:
        CHANGES[change](client[name])
    assert name not in client.list_database_names()


def test_a_database_is_not_reused_while_a_transaction_is_open(databases, client, database_name):
    """The transaction only reads, and in another database. It is aborted before the database is dropped."""
    with client.start_session() as session:
        session.start_transaction()
        with databases.borrowed() as name:
            client[database_name]["own"].find_one(session=session)
        assert name not in client.list_database_names()
