"""Where consumers live beside the relay, the privileges that it needs, and what operators see of it."""

# ruff: noqa: F811 - the fixtures are imported

import socket
from urllib.error import HTTPError
from urllib.request import urlopen

import psycopg
import pytest

from outbox_core import LifecycleConsumer, Start, TransientError
from outbox_core.dev.servers import port_is_open
from outbox_core.observers.observers import Observer
from outbox_core.postgres.database import Database
from outbox_core.postgres.schema import CALLS_MIGRATIONS
from tests.observers.postgres.deployment import GRANTS
from tests.tasks.deployment import free_ports
from tests.tasks.sql.site import site  # noqa: F401 - pytest uses it
from tests.waiting import wait_until

RELAY_GRANTS = "GRANT USAGE ON SCHEMA outbox TO app; GRANT SELECT, DELETE ON outbox.calls TO app"
UNDO_MIGRATION = """DROP TABLE outbox.calls; DROP FUNCTION outbox.has_call, outbox.call_keys;
DELETE FROM outbox.migrations WHERE name >= '0003'"""


@pytest.mark.long
def test_a_change_says_that_it_may_have_missed_calls_while_postgresql_is_silent(site):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        settings = {"postgres_url": f"postgresql://app@127.0.0.1:{silent.getsockname()[1]}/x", "op_timeout": "2s"}
        assert "backlog cannot be read" in site.cli("tasks cancel --all --yes --why test", **settings)
        assert "may not have been relayed yet" in site.cli("tasks cancel absent --why test", code=1, **settings)
    assert "relay" not in site.cli("tasks cancel absent --why test", code=1, postgres_url=site.owner)


def test_consumers_stay_in_mongodb_for_someone_who_only_relays(site):
    site.sql(RELAY_GRANTS)
    site.cli("consumers register --tenant acme index --start beginning")
    site.cli("pause consumer --tenant acme index --why maintenance")
    for outbox in (site.open(), site.open(postgres_url=None), site.open(postgres_url=site.owner)):
        assert outbox.lifecycle is outbox.cards_database
        assert [pause.why for pause in outbox.paused()] == ["maintenance"]
        assert list(outbox.tenants(having="consumers")) == ["acme"]
        outbox.prune()
    assert site.sql("SELECT count(*) FROM outbox.ticks").fetchone() == (0,)


@pytest.mark.parametrize(
    "row",
    [
        "observed_table VALUES ('tasks')",
        "sequences VALUES ('acme', 1)",
        "consumers (tenant_id, consumer_id, start) VALUES ('acme', 'index', 'latest')",
    ],
)
def test_consumers_stay_in_a_schema_that_is_in_use_whatever_the_role_may_read(site, row):
    site.sql(f"INSERT INTO outbox.{row}")
    unprivileged = site.open()
    assert unprivileged.lifecycle is unprivileged.postgres
    site.sql("GRANT USAGE ON SCHEMA outbox TO app; GRANT SELECT ON ALL TABLES IN SCHEMA outbox TO app")
    outbox = site.open()
    assert outbox.lifecycle is outbox.postgres


def test_the_consumers_location_is_remembered_and_its_setting_needs_no_connection(site, monkeypatch):
    outbox = site.open()
    assert outbox.lifecycle is outbox.cards_database
    outbox.close()
    monkeypatch.delattr(Database, "connect")
    assert outbox.lifecycle is outbox.cards_database
    observing = site.open(postgres_table="tasks")
    assert observing.lifecycle is observing.postgres


def test_a_sender_does_not_connect_to_postgresql(app, monkeypatch):
    app.outbox.close()
    monkeypatch.delattr(Database, "connect")

    @app.task(name="noop", shared=False)
    def noop(): ...

    result = noop.delay()
    assert app.outbox.task(result.id).task.name == "noop"


@pytest.mark.long
def test_an_outage_stops_only_what_could_move_consumers(site):
    outbox = site.open(postgres_url=site.down)
    outbox.sweep_tick()
    outbox.prune()
    with pytest.raises(TransientError, match="OUTBOX_POSTGRES_URL"):
        outbox.consumers("acme")
    for line in ("tasks list", "dead list", "paused", "stats"):
        site.cli(line, postgres_url=site.down)
    assert "backlog cannot be read" in site.cli("tasks", postgres_url=site.down)
    metrics = site.cli("metrics --once", postgres_url=site.down)
    assert [text in metrics for text in ("outbox_up 1", "outbox_relay_up 0", "outbox_relay_rows")] == [
        True,
        True,
        False,
    ]
    checks = site.doctor(postgres_url=site.down)
    assert [checks[name].status for name in ("schema", "alarms", "relay")] == ["ok", "ok", "error"]


@pytest.mark.parametrize("change", [UNDO_MIGRATION, "REVOKE ALL ON outbox.calls FROM app"])
def test_consumers_need_neither_the_table_of_calls_nor_privileges_on_it(site, change):
    site.observe()
    site.sql(f"{GRANTS}; {change}; INSERT INTO tasks VALUES ('acme', 'a')")
    outbox = site.open(postgres_table="tasks")
    assert (outbox.ensure_schema(), outbox.blocking_schema()) == ([], [])
    with psycopg.connect(site.owner) as connection:
        outbox.rows("acme").delete("a", connection=connection)
    site.cli("consumers register --tenant acme index --start beginning")
    metrics = site.cli("metrics --json")
    assert (metrics["lags"][0]["lag"], metrics["schema_steps_pending"], metrics["relay"]["rows"]) == (1, 0, 0)
    seen = []
    LifecycleConsumer(
        outbox, "acme", Observer(consumer_id="index", function=seen.append, start=Start.BEGINNING)
    ).poll_once()
    assert len(seen) == 1
    assert site.doctor()["relay"].status == "warning"


def test_the_schema_command_reports_a_migration_that_it_may_not_apply(site):
    site.sql(f"GRANT USAGE ON SCHEMA outbox TO app; {UNDO_MIGRATION}")
    alone = {"mongo_url": None, "mongo_db": None}
    assert site.cli("schema --check --json", 1, **alone)["pending"] == list(CALLS_MIGRATIONS)
    assert "permission denied" in site.cli("schema", 2, **alone)
    assert "calls" in site.cli("schema --sql", **alone)
    assert site.cli("schema --json", postgres_url=site.owner, **alone)["applied"] == list(CALLS_MIGRATIONS)


def test_the_doctor_names_the_grants_that_each_role_needs(site):
    for role in ("application", "worker"):
        site.sql("REVOKE ALL ON outbox.calls FROM app")
        check = site.doctor(role)["relay"]
        assert check.status == "error"
        site.sql(check.fix.split("`")[1])
        assert site.doctor(role)["relay"].status == "ok"


def test_operators_see_the_backlog(site):
    site.sql(RELAY_GRANTS)
    assert "relay" not in site.cli("tasks show absent", 1)
    site.add_rows(1, "5 min")
    site.add_rows(2)
    for line in ("metrics --json", "tasks --json"):
        assert site.cli(line)["relay"] == {"rows": 3, "oldest_seconds": pytest.approx(330, abs=30), "error": None}
    assert "outbox_relay_rows 3.0" in site.cli("metrics --once")
    assert "Start a worker with both" in site.cli("tasks")
    assert "3 calls wait in PostgreSQL" in site.cli("tasks show absent", 1)
    check = site.doctor()["relay"]
    assert (check.status, "3 calls" in check.text, "both" in check.fix) == ("warning", True, True)
    site.sql("REVOKE ALL ON outbox.calls FROM app")
    assert "GRANT SELECT" in site.cli("metrics --json")["relay"]["error"]


def test_a_large_backlog_is_estimated(site, monkeypatch):
    monkeypatch.setattr("outbox_core.tasks.sql.store.calls._COUNTED", 5)
    site.add_rows(8)
    site.sql("DELETE FROM outbox.calls WHERE id IN (1, 4)")
    assert site.open(postgres_url=site.owner).relay_backlog().rows == 7


def test_nothing_is_shown_without_postgresql(site):
    for line in ("metrics --once", "metrics --json", "tasks", "tasks --json"):
        assert "relay" not in site.cli(line, postgres_url=None)
    assert "relay" not in site.doctor(postgres_url=None)


@pytest.mark.long
def test_a_worker_starts_without_postgresql_and_relays_once_it_has_the_least_privileges(deploy, site, connection):
    shop = deploy()
    site.sql("ALTER ROLE app NOLOGIN")
    try:
        shop.worker(OUTBOX_POSTGRES_URL=site.settings["postgres_url"])
        assert shop.add.delay(1, 1).get(30) == 2
    finally:
        site.sql("ALTER ROLE app LOGIN")
    site.sql("DROP ROLE IF EXISTS sender; CREATE ROLE sender")
    site.sql("GRANT USAGE ON SCHEMA outbox TO sender; GRANT INSERT ON outbox.calls TO sender")
    with connection.transaction(), shop.app.outbox.using(connection):
        connection.execute("SET LOCAL ROLE sender")
        result = shop.add.delay(1, 2)
    log = shop.folder / "0.log"
    wait_until(lambda: "cannot relay" in log.read_text(), 30)
    site.sql(RELAY_GRANTS)
    assert result.get(30) == 3
    assert "Traceback" not in log.read_text()


@pytest.mark.long
def test_a_worker_without_mongodb_says_that_it_does_not_relay(deploy):
    shop = deploy()
    del shop.environment["OUTBOX_MONGO_URL"]
    shop.celery("worker", "-c1", "--without-mingle", ready="neither relays nor runs durable tasks")
    assert "Traceback" not in (shop.folder / "0.log").read_text()


@pytest.mark.long
def test_flower_shows_the_backlog_and_outlasts_postgresql(deploy, site):
    shop = deploy()
    shop.app.outbox.ensure_schema()
    site.add_rows(3, "5 min")

    def flower(url):
        (port,) = free_ports(1)
        options = ("--address=127.0.0.1", f"--port={port}")
        shop.celery("flower", *options, ready=lambda: port_is_open(port), OUTBOX_POSTGRES_URL=url)
        return f"http://127.0.0.1:{port}/outbox"

    def read(url):
        try:
            response = urlopen(url, timeout=30)  # noqa: S310
        except HTTPError as error:
            response = error
        with response:
            return response.status, response.read().decode()

    url = flower(site.owner)
    wait_until(lambda: "3 calls wait in PostgreSQL" in read(url)[1], 30)
    status, text = read(f"{url}/task?id=absent")
    assert (status, "may not have been relayed yet" in text) == (404, True)
    url = flower(site.down)
    wait_until(lambda: "backlog cannot be read" in read(url)[1], 30)
    assert [read(f"{url}/{page}")[0] for page in ("tasks", "dead", "pauses", "workers")] == [200] * 4


@pytest.mark.long
def test_a_worker_that_relays_is_woken_for_consumers_of_cards(deploy):
    shop = deploy()
    seen = shop.folder / "seen"
    with (shop.folder / "tasks.py").open("a") as module:
        module.write("from outbox_core import observer\n@observer('index', start='beginning')\n")
        module.write(f"def index(observation): open({str(seen)!r}, 'a').write('x')\n")
    outbox = shop.app.outbox
    outbox.ensure_schema()
    outbox.consumers("acme").register("index", start=Start.BEGINNING, by="ann")
    seen.touch()
    shop.worker(OUTBOX_CONSUMER_POLL="300s", OUTBOX_CONSUMER_IDLE_CAP="300s")
    boards = outbox.boards("acme")
    boards.create_board("b", ["todo"])

    def is_delivered_after(count):
        """A deletion during a poll, or before the stream opens, is left to the next tick, so try another."""
        boards.delete_card(boards.create_card("b", "title").card.card_id)
        return len(seen.read_text()) > count

    wait_until(lambda: is_delivered_after(0), 20)
    wait_until(lambda: outbox.consumers("acme").all()[0].lease_until is None, 20)
    delivered = len(seen.read_text())
    wait_until(lambda: is_delivered_after(delivered), 20)


@pytest.mark.parametrize("command", ["cancel", "terminate"])
def test_a_stop_by_tag_exits_with_1_while_calls_wait_for_the_relay(site, command):
    line = f"tasks {command} --tag user=42 --yes --why test"
    assert "PostgreSQL" not in site.cli(line, postgres_url=site.owner)
    site.add_rows(1, age="1 minute")
    assert "1 call waits in PostgreSQL" in site.cli(line, code=1, postgres_url=site.owner)
    assert "backlog cannot be read" in site.cli(line, code=1, postgres_url=site.down)
