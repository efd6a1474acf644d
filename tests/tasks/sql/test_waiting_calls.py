"""A call that is still in PostgreSQL can be looked up and revoked."""

import asyncio
from contextlib import closing
from urllib.request import urlopen

import psycopg
import pytest
from celery import Celery

from outbox_core import install
from outbox_core.dev.servers import port_is_open
from outbox_core.errors import ConfigurationError, EffectNotFoundError
from outbox_core.settings import Settings
from tests.tasks.deployment import free_ports
from tests.tasks.sql.relaying import committed, listener
from tests.tasks.sql.site import site  # noqa: F401 - pytest uses it
from tests.waiting import wait_until

# ruff: noqa: F811 - the imported fixture is a parameter
pytestmark = pytest.mark.promise("T15")


@pytest.mark.quick
def test_a_call_is_waiting_before_it_is_relayed(flows, connection):
    outbox = flows.app.outbox
    with committed(flows, connection):
        result = flows.value.apply_async(({"password": "hunter2-hunter2"},), tenant="acme")
    detail = outbox.task(result.id)
    assert (detail.task.state, detail.task.name, detail.task.tenant_id) == ("waiting", "value", "acme")
    assert ("PostgreSQL" in detail.status, "password" in detail.arguments, "hunter2" in repr(detail)) == (
        True,
        True,
        False,
    )
    assert outbox.task(detail.task.effect_id).task.task_id == outbox.task(result.id, "acme").task.task_id == result.id
    for unknown in (("absent", None), (result.id, "other")):
        with pytest.raises(EffectNotFoundError, match="no task"):
            outbox.task(*unknown)
    with pytest.raises(EffectNotFoundError, match="is waiting in PostgreSQL"):
        outbox.find_tasks(result.id)


def test_the_command_shows_it_even_to_a_role_that_cannot_read_its_row(flows, connection, site):
    with committed(flows, connection):
        flows.value.apply_async((7,), task_id="mine")
    assert "value(7) state waiting in PostgreSQL" in site.cli("tasks show mine", postgres_url=site.owner)
    site.sql("GRANT USAGE ON SCHEMA outbox TO app; GRANT INSERT ON outbox.calls TO app")
    assert site.cli("tasks show mine --json")["detail"]["task"]["state"] == "waiting"


@pytest.mark.parametrize("command", ["tasks list", "tasks cancel --name value --why test --yes"])
def test_a_filter_says_that_it_cannot_find_it(flows, connection, site, command):
    with committed(flows, connection):
        flows.value.delay(7)
    assert "1 call waits in PostgreSQL" in site.cli(command, postgres_url=site.owner)


def test_a_call_is_revoked_before_its_asynchronous_block_writes_it(flows, server):
    outbox = flows.app.outbox

    async def call():
        connection = await psycopg.AsyncConnection.connect(server.url)
        async with connection, connection.transaction(), outbox.using(connection):
            await outbox.arevoke("later")
            flows.value.apply_async(("kept",), task_id="later")
            await outbox.arevoke(flows.value.delay("revoked").id)
            await asyncio.sleep(0.05)

    asyncio.run(call())
    flows.work()
    assert flows.ran("value") == ["kept"]


@pytest.mark.long
def test_flower_shows_it(deploy, connection):
    shop = deploy()
    shop.app.outbox.ensure_schema()
    with connection.transaction():
        shop.add.apply_async((1, 2), task_id="mine", session=connection)
    (port,) = free_ports(1)
    shop.celery("flower", "--address=127.0.0.1", f"--port={port}", ready=lambda: port_is_open(port))
    for page in ("task?id=mine", "tasks?search=mine"):
        with urlopen(f"http://127.0.0.1:{port}/outbox/{page}", timeout=30) as response:
            assert "waiting in PostgreSQL until" in response.read().decode()


@pytest.mark.promise("T05")
def test_a_call_that_is_revoked_before_its_commit_does_not_run(flows, connection):
    with committed(flows, connection):
        flows.value.delay("revoked").revoke()
        flows.value.delay("kept")
    flows.work()
    assert flows.ran("value") == ["kept"]


def test_without_mongodb_only_celerys_own_revoke_is_possible(server):
    app = Celery("test", broker="memory://", set_as_current=False)
    with closing(install(app, Settings(postgres_url=server.url))) as outbox:
        with pytest.raises(ConfigurationError, match="OUTBOX_MONGO_URL"):
            outbox.revoke("mine")
        with pytest.raises(ConfigurationError, match="OUTBOX_MONGO_URL"):
            asyncio.run(outbox.arevoke("mine"))
        app.control.revoke("mine")


@pytest.mark.parametrize("is_in_transaction", [True, False])
def test_a_later_task_of_a_chain_is_found_before_the_relay(flows, connection, is_in_transaction):
    outbox = flows.app.outbox

    def look_up_and_signal():
        assert (outbox.progress(result.id).state, outbox.output_page(result.id).has_ended) == ("waiting", False)
        outbox.signal(result.id, "note", "early")

    with committed(flows, connection):
        result = (flows.value.si(1) | listener(flows, 1).si()).delay()
        if is_in_transaction:
            look_up_and_signal()
    if not is_in_transaction:
        look_up_and_signal()

    def has_ended():
        flows.work()
        return outbox.progress(result.id).state == "succeeded"

    wait_until(has_ended)
    assert flows.result(result) == ["early"]


def test_a_call_is_found_until_its_transaction_is_rolled_back(flows, connection):
    result = flows.value.apply_async((1,), session=connection)
    assert flows.app.outbox.task(result.id).task.state == "waiting"
    connection.rollback()
    with pytest.raises(EffectNotFoundError):
        flows.app.outbox.task(result.id)
