"""Migrations, row-level security, the command line, and running beside MongoDB."""

import json
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest
from click.testing import CliRunner

from outbox_core import ConfigurationError
from outbox_core.cli import outbox as commands
from outbox_core.engine.telemetry.meters import Alarm
from outbox_core.postgres.schema import MIGRATIONS
from tests.harness.lifecycle import parked
from tests.tasks.deployment import free_ports

pytestmark = pytest.mark.quick


@pytest.fixture
def cli(pg):
    def run(line, code=0, **variables):
        result = CliRunner().invoke(commands, line, env=pg.environment | variables, catch_exceptions=False)
        assert result.exit_code == code, result.output
        return json.loads(result.stdout) if "--json" in line else result.output

    return run


def park(pg, tenant="acme"):
    pg.delete("a|1", "b", "c", tenant=tenant)
    parked(pg.outbox.lifecycle.tenant(tenant), 2)


@pytest.mark.long
def test_concurrent_migrations_apply_each_step_once(pg):
    with ThreadPoolExecutor(4) as pool:
        outboxes = [pg.open(postgres_url=pg.server.url, postgres_schema="other") for _ in range(4)]
        assert sorted(pool.map(lambda one: one.ensure_schema(), outboxes)) == [[], [], [], list(MIGRATIONS)]


@pytest.mark.long
def test_the_printed_script_can_be_repeated_and_registers_its_steps(pg, cli):
    pg.sql("DROP SCHEMA outbox CASCADE")
    owner = {"OUTBOX_POSTGRES_URL": pg.server.url}
    assert "no table 'absent'" in cli("schema", 2, OUTBOX_POSTGRES_TABLE="absent", **owner)
    assert cli("schema --check --json", 1)["pending"] == list(MIGRATIONS)
    down = {"OUTBOX_POSTGRES_URL": f"postgresql://app:very-secret@127.0.0.1:{free_ports(1)[0]}/x"}
    message = cli("schema", 3, **down)
    assert [word in message for word in ("OUTBOX_POSTGRES_URL", "MONGO", "very-secret")] == [True, False, False]
    for _ in range(2):
        pg.sql(cli("schema --sql", **down))
    assert cli("schema --json", **owner)["applied"] == []
    assert pg.delete("a")[0].sequence == 1


@pytest.mark.promise("L25")
@pytest.mark.parametrize("table", ["sequences", "events", "audit", "consumers", "dead_letters"])
def test_a_role_that_does_not_own_the_tables_is_confined_to_its_tenant(pg, table):
    park(pg)
    park(pg, "other")
    connection, tenants = pg.connect(), f"SELECT DISTINCT tenant_id FROM outbox.{table}"
    assert connection.execute(tenants).fetchall() == []
    connection.execute("SET LOCAL outbox.tenant = 'acme'")
    assert connection.execute(tenants).fetchall() == [("acme",)]
    assert connection.execute(f"DELETE FROM outbox.{table} WHERE tenant_id = 'other'").rowcount == 0
    with pytest.raises(psycopg.errors.InsufficientPrivilege, match="row-level security"):
        connection.execute(f"UPDATE outbox.{table} SET tenant_id = 'third'")
    connection.rollback()
    assert connection.execute(tenants).fetchall() == []


def test_commands_need_no_mongodb(pg, cli):
    park(pg)
    cli("consumers register --tenant acme index --start beginning")
    cli("pause consumer --tenant acme index --why maintenance")
    assert "paused" in cli("consumers list --tenant acme")
    assert [pause.why for pause in pg.outbox.paused()] == ["maintenance"]
    assert 'outbox_consumer_lag{consumer="index",tenant="acme"} 3' in cli("metrics --once")
    cli("resume consumer --tenant acme index --why done")
    first = cli("dead list --limit 1 --json")
    second = cli(f"dead list --after '{first['next_after']}' --since 1h --json")
    one, two = (page["letters"][0]["letter_id"] for page in (first, second))
    assert "ConnectionRefusedError" in cli(f"dead show '{one}'")
    cli(f"dead discard '{one}' --why obsolete")
    cli("dead replay --all --why fixed")
    assert [pg.outbox.dead_letter(letter).state for letter in (one, two)] == ["resolved", "replaying"]
    assert "no dead letter" in cli("dead show 'acme|e|s'", 1)
    assert "OUTBOX_MONGO_URL" in cli("stats --tenant acme", 2)
    with pytest.raises(ConfigurationError, match="OUTBOX_MONGO_URL"):
        pg.outbox.append("acme", type="order")


def test_times_are_in_utc_whatever_the_servers_time_zone(pg):
    park(pg)
    assert {f"{letter.parked_at:%z}" for letter in pg.outbox.dead_letters()} == {"+0000"}


def test_alarms_are_stored(pg):
    pg.outbox.runtime.meters.alarm(Alarm.CONSUMER_STOPPED, "cache", "no reconcile")
    pg.outbox.flush_meters()
    assert [(one.subject, one.text) for one in pg.outbox.overview().conditions] == [("cache", "no reconcile")]
    assert pg.outbox.postgres.metrics.alarm_subjects(Alarm.CONSUMER_STOPPED.value) == {"cache"}
    assert pg.outbox.postgres.metrics.alarm_subjects(Alarm.FAILED_CHECK.value) == set()


def test_effects_stay_on_mongodb_and_operators_see_both_databases(pg, mongo_server, mongo_harness):
    outbox = pg.open(mongo_url=mongo_server.url, mongo_db=mongo_harness.database.name)
    park(pg)
    outbox.subscribe("shop", "s", "bot")
    outbox.append("shop", type="order", event_id="e")
    while not mongo_harness.raw("trigger_effects"):
        outbox.drain_tenant("shop")
    mongo_harness.change("trigger_effects", "shop|e|s", state="failed")
    assert [letter.kind for letter in outbox.dead_letters()] == ["delivery", "delivery", "effect"]
    overview = outbox.overview()
    assert (overview.dead, overview.lags) == ({"effect": 1, "event": 0, "delivery": 2}, {("acme", "cache"): 1})
    assert outbox.dead_letters().discard(by="ann", why="obsolete").settled == 3
