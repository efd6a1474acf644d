"""`outbox schema --roles` on a server that refuses role commands, as Atlas does."""

import json
import shlex

import pytest
from click.testing import CliRunner

from outbox_core.cli import outbox as cli
from outbox_core.operations.health.store import deployment as admin
from tests.stores.faults import failing

ATLAS_ACTIONS = {
    "FIND": "find",
    "INSERT": "insert",
    "UPDATE": "update",
    "REMOVE": "remove",
    "CHANGE_STREAM": "changeStream",
    "LIST_COLLECTIONS": "listCollections",
    "COLL_STATS": "collStats",
    "LIST_INDEXES": "listIndexes",
}


@pytest.fixture
def schema(mongo_harness, mongo_server):
    environment = {"OUTBOX_MONGO_URL": mongo_server.url, "OUTBOX_MONGO_DB": mongo_harness.database.name}
    return lambda *words: CliRunner().invoke(cli, ["schema", "--roles", *words], env=environment)


@pytest.mark.parametrize("command", ["rolesInfo", "createRole"])
def test_the_printed_commands_grant_what_the_roles_do(mongo_harness, schema, command):
    with failing(mongo_harness, command, 1, {"errorCode": 8000}):
        result = schema()
    assert result.exit_code == 0
    assert "Atlas manages them" in result.stderr
    names = json.loads(schema("--json").stdout)["roles"]
    server = mongo_harness.database.client.admin
    created = [server.command("rolesInfo", name, showPrivileges=True)["roles"][0] for name in names]
    for name in names:
        server.command("dropRole", name)
    assert len(created) == 4
    for role, line in zip(created, result.stdout.splitlines(), strict=True):
        *words, privileges = shlex.split(line)
        assert words == ["atlas", "customDbRoles", "create", role["role"], "--privilege"]
        printed = {(ATLAS_ACTIONS[action], on) for action, on in (one.split("@") for one in privileges.split(","))}
        assert printed == {
            (action, "{db}.{collection}".format(**one["resource"]).rstrip("."))
            for one in role["privileges"]
            for action in one["actions"]
            if "db" in one["resource"]
        }


def test_a_missing_privilege_fails_the_command_except_on_an_atlas_host(mongo_harness, schema, monkeypatch):
    with failing(mongo_harness, "rolesInfo", 2, {"errorCode": 13}):
        assert schema().exit_code == 2
        monkeypatch.setattr(admin, "_ATLAS_DOMAINS", ("127.0.0.1",))
        result = schema("--json")
    assert result.exit_code == 0
    document = json.loads(result.stdout)
    assert (document["roles"], len(document["atlas_commands"])) == ([], 4)
