"""MongoDB as deployed: restricted users, missing indexes, shard errors and a database in the URL."""

from contextlib import closing
from unittest import mock

import pytest
from click.testing import CliRunner
from pymongo.collection import Collection
from pymongo.errors import BulkWriteError

from outbox_core import Outbox, TransientError
from outbox_core.cli import outbox as cli
from outbox_core.errors import AccessDeniedError
from outbox_core.events.append import append_events
from outbox_core.events.store.log import MongoEventLog
from outbox_core.schema.steps import MongoSchema
from outbox_core.subscriptions.bots import Bot, registry
from tests.harness.examples import materialize, new_event


@pytest.mark.long
@pytest.mark.promise("L20")
@pytest.mark.parametrize("appended_first", [False, True])
def test_a_read_write_user_creates_the_schema(admin, caplog, appended_first):
    with closing(Outbox.from_settings()) as outbox:
        if appended_first:
            outbox.append("acme", type="order")
        outbox.ensure_schema()
        assert not outbox.store.part(MongoSchema).pending_schema()
    assert admin.outbox.board_events.index_information()["by_seq"]["unique"]
    assert caplog.text.count("collMod") == appended_first


@pytest.mark.long
@pytest.mark.promise("L20")
def test_the_schema_command_names_the_roles_that_validators_and_roles_need(admin, caplog):
    def schema(*words):
        return CliRunner().invoke(cli, ["schema", *words])

    admin.outbox.create_collection("trigger_effects")
    for _ in ("with pending steps", "without"):
        caplog.clear()
        result = schema()
        assert result.exit_code == 0
        assert (caplog.text or result.output).count("`outbox schema` as a user who also has dbAdmin") == 1
    caplog.clear()
    with closing(Outbox.from_settings()) as outbox:
        outbox.ensure_schema()
    assert "collMod" not in caplog.text
    stricter = {"$and": [admin.outbox.runs.options()["validator"], {"region": "eu"}]}
    admin.outbox.command("collMod", "runs", validator=stricter)
    admin.outbox.command("grantRolesToUser", "app", roles=["dbAdmin"])
    assert schema().output == "applied: 1 migration\n"
    assert admin.outbox.trigger_effects.options() == admin.outbox.board_events.options()
    assert admin.outbox.runs.options()["validator"] == stricter
    assert schema().output == "the schema is up to date\n"
    refused = schema("--roles")
    assert refused.exit_code == 2
    assert "userAdminAnyDatabase" in refused.output
    admin.outbox.command("updateUser", "app", roles=["readWrite", {"role": "userAdminAnyDatabase", "db": "admin"}])
    assert schema("--roles").exit_code == 0


@pytest.mark.long
@pytest.mark.promise("L20")
def test_denied_access_is_named_and_work_waits_for_it(admin, monkeypatch):
    monkeypatch.setitem(registry._handlers, "bot", Bot(bot_id="bot", function=lambda _: None))
    with closing(Outbox.from_settings()) as outbox:
        outbox.subscribe("acme", "s", "bot")
        outbox.append("acme", type="order")
        actions = ["find", "insert", "update", "remove", "listIndexes", "listCollections"]
        privileges = [{"resource": {"db": "outbox", "collection": ""}, "actions": actions}]
        admin.outbox.command("createRole", "noIndexes", privileges=privileges, roles=[])
        admin.outbox.command("updateUser", "app", roles=["noIndexes"])
        with pytest.raises(AccessDeniedError, match=r"did not authorize createIndexes on outbox\.event_sequences;"):
            outbox.drain_tenant("acme")
        assert admin.outbox.trigger_effects.count_documents({}) == 0
        admin.outbox.command("updateUser", "app", roles=["readWrite"])
        outbox.drain_tenant("acme")
        admin.outbox.command("updateUser", "app", roles=["read"])
        for call in (lambda: outbox.run_slice("acme"), lambda: outbox.append("acme", type="order")):
            with pytest.raises(AccessDeniedError, match=r"^[^{]*readWrite[^{]*$"):
                call()
        admin.outbox.command("updateUser", "app", roles=["readWrite"])
        outbox.run_slice("acme")
    assert [(row["state"], row["attempts"]) for row in admin.outbox.trigger_effects.find()] == [("done", 0)]
    admin.outbox.command({"updateUser": "app", "pwd": "rotated"})
    result = CliRunner().invoke(cli, "schema")
    assert result.exit_code == 2
    assert "authentication failed; check the user name, password and authSource" in result.output


@pytest.mark.promise("L20")
def test_a_missing_index_is_rebuilt_before_any_work(named_outbox, named_database):
    named_database.board_events.drop_index("by_seq")
    assert named_outbox.store.part(MongoSchema).pending_schema() == ["log"]
    named_outbox.drain_tenant("acme")
    assert named_database.board_events.index_information()["by_seq"]["unique"]


@pytest.mark.parametrize("code", [50, 133, 999_999])
def test_a_shard_error_inside_write_errors_is_transient(mongo_harness, code):
    error = BulkWriteError({"writeErrors": [{"index": 0, "code": code, "errmsg": "shard"}], "nInserted": 0})
    store = mongo_harness.acme
    with mock.patch.object(Collection, "insert_many", side_effect=error):
        for call in (
            lambda: append_events(store, mongo_harness.runtime(), [new_event("a")]),
            lambda: materialize(store, 1, now=mongo_harness.now()),
            lambda: store.part(MongoEventLog).fill([1]),
        ):
            with pytest.raises(TransientError, match=f"write error {code}"):
                call()


def test_a_database_in_the_url_is_reported_and_not_used(named_database, mongo_server, monkeypatch, caplog):
    monkeypatch.setenv("OUTBOX_MONGO_URL", mongo_server.url.replace("/?", "/shop?"))
    with closing(Outbox.from_settings()) as outbox:
        outbox.append("acme", type="order")
    assert "the database 'shop' in OUTBOX_MONGO_URL" in caplog.text
    assert named_database.board_events.count_documents({}) == 1
