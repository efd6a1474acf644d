"""What a transaction of ours commits with, whatever the URL asks for."""

from __future__ import annotations

from typing import TYPE_CHECKING
from uuid import UUID

import pytest
from pymongo import MongoClient
from pymongo.read_preferences import Primary

from outbox_core.common.limits import Limits
from outbox_core.engine.mongo.client import connect
from outbox_core.engine.mongo.locks import can_update
from outbox_core.engine.mongo.sessions import transaction_options
from outbox_core.engine.store.store import Store
from tests.harness.surroundings import CountingEntropy, MovableClock

if TYPE_CHECKING:
    from outbox_core.dev import EmbeddedMongo

pytestmark = pytest.mark.quick

WEAKER = "w=1&journal=false&readConcernLevel=local&readPreference=secondaryPreferred"


@pytest.mark.promise("E12", "E37")
def test_a_transaction_commits_to_a_majority_and_reads_one_snapshot_of_the_primary_whatever_the_url_says(
    mongo_server: EmbeddedMongo, database_name: str
) -> None:
    """It takes nothing from its database's handle: what it is not told, it has from the client, and so from the URL."""
    database = connect(f"{mongo_server.url}&{WEAKER}", database_name, Limits())
    try:
        store = Store(database, Limits(), MovableClock(), CountingEntropy()).tenant("acme")
        with store.transactions.begin() as transaction:
            options = transaction_options(transaction.session)
    finally:
        database.client.close()
    assert options.write_concern is not None
    assert options.write_concern.document == {"w": "majority", "j": True}
    assert options.read_concern is not None
    assert options.read_concern.level == "snapshot"
    assert options.read_preference == Primary()


@pytest.mark.parametrize("option", ["readPreference=secondaryPreferred", "readConcernLevel=linearizable", "w=0"])
def test_the_check_for_locked_tasks_takes_no_option_from_the_url(mongo_server, mongo_harness, option):
    database = connect(f"{mongo_server.url}&{option}", mongo_harness.database.name, Limits())
    with database.client:
        assert can_update(database["trigger_effects"], {"_id": "task"}, {"$set": {"probed": True}})


@pytest.mark.parametrize(("option", "stored_as"), [("", "standard"), ("&uuidRepresentation=javaLegacy", "javaLegacy")])
def test_a_transaction_finds_the_applications_uuids(mongo_server, mongo_harness, option, stored_as):
    name = mongo_harness.database.name
    order = {"_id": UUID(int=5)}
    with MongoClient(mongo_server.url, uuidRepresentation=stored_as) as application:
        application[name].orders.insert_one(order)
    database = connect(mongo_server.url + option, name, Limits())
    store = Store(database, Limits(), MovableClock(), CountingEntropy()).tenant("acme")
    with database.client, store.transactions.begin() as transaction:
        assert transaction.database.client[name].orders.find_one(order, session=transaction.session) == order
