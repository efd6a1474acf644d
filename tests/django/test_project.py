"""The example project on real PostgreSQL. Django is configured once in a process, so each command has its own."""

import json
import os

import httpx
import pytest
from psycopg.conninfo import conninfo_to_dict

from outbox_core.dev import EmbeddedRedis, Supervisor
from outbox_core.dev.servers import port_is_open
from outbox_core.postgres.schema import MIGRATIONS
from tests.acceptance.stack import READY_WITHIN
from tests.django.conftest import EXAMPLE, PROJECT, PYTHON
from tests.tasks.deployment import free_ports
from tests.waiting import wait_until

WITHOUT_PSYCOPG = "import sys; sys.modules['psycopg'] = None"


def test_djangos_test_runner_needs_no_mongodb(shop, mongo_server):
    assert "OK" in shop.manage("test", "orders", "cases", "--noinput", OUTBOX_MONGO_URL=mongo_server.url)
    assert shop.mongo.list_collection_names() == []
    assert shop.sql("SELECT to_regnamespace('outbox')") == [None]


def test_pytest_django_without_migrations(shop):
    plugins = ("-p", "celery.contrib.pytest", "-p", "outbox_core.pytest_plugin", "-p", "no:randomly")
    options = ("-c", os.devnull, "-p", "no:cacheprovider", "--noconftest", "--nomigrations", "--tb=short")
    assert "2 passed" in shop.python("-m", "pytest", *plugins, *options, str(PROJECT / "pytest_cases.py"))


def test_migrations(shop):
    printed = shop.manage("sqlmigrate", "effect_outbox", "0005")
    assert all(name in printed for name in MIGRATIONS), "add a Django migration for the new SQL file"
    shop.manage("makemigrations", "--check", "--dry-run")
    shop.manage("migrate")
    assert shop.sql("SELECT name FROM outbox.migrations ORDER BY name") == list(MIGRATIONS)
    shop.manage("migrate", "effect_outbox", "zero")
    shop.sql(printed)


def test_a_data_migration_can_call_a_task_before_the_apps_own_migrations(shop, tmp_path):
    (tmp_path / "early_migrations").mkdir()
    (tmp_path / "early_migrations/__init__.py").touch()
    (tmp_path / "early_migrations/0001_call.py").write_text(
        "import jobs\nfrom django.db import migrations\n"
        "class Migration(migrations.Migration):\n"
        "    operations = [migrations.RunPython(lambda *_: jobs.note.delay(1))]\n"
    )
    path = os.pathsep.join([shop.environment["PYTHONPATH"], str(tmp_path)])
    shop.manage("migrate", "orders", settings="MIGRATION_MODULES = {'orders': 'early_migrations'}", PYTHONPATH=path)
    assert shop.sql("SELECT count(*) FROM outbox.calls") == [1]


def test_migrate_after_outbox_schema_on_another_alias(shop):
    settings = (
        "DATABASES = {'default': {'ENGINE': 'django.db.backends.sqlite3', 'NAME': ':memory:'}, "
        "'main': DATABASES['default']}; OUTBOX_DJANGO_DATABASE = 'main'"
    )
    shop.manage("migrate", settings=settings)
    shop.python("-c", "from outbox_core.cli import main; main()", "schema", settings=settings)
    assert shop.mongo.list_collection_names()
    assert shop.sql("SELECT count(*) FROM outbox.calls") == [0]
    assert "effect_outbox.0001_initial... OK" in shop.manage("migrate", "--database=main", settings=settings)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ("DATABASES['default']['ENGINE'] = 'django.db.backends.dummy'", "or SQLite, but DATABASES['default']"),
        ("OUTBOX_MONGO_ULR = 'x'", "did you mean OUTBOX_MONGO_URL?"),
        ("OUTBOX_DJANGO_DATABASE = 'other'", "DATABASES has no 'other'"),
        ("import config; del config.celery_app.outbox", "call install(app)"),
    ],
)
def test_a_system_check_gives_one_message(shop, settings, message):
    output = shop.manage("check", settings=settings, code=1)
    assert message in output
    assert "identified 1 issue" in output


def test_settings_take_python_values_and_override_the_environment(shop):
    settings = """
from datetime import timedelta
OUTBOX_MONGO_DB, OUTBOX_HINTS, OUTBOX_BOTS, OUTBOX_GITHUB_SECRET = "mine", False, ["a.b", "c"], None
OUTBOX_EVENT_RETENTION, OUTBOX_OP_TIMEOUT, OUTBOX_MAX_EFFECT_ATTEMPTS = timedelta(days=90), 4, 7
DATABASES["default"] |= {"HOST": "/a folder", "PORT": 1, "PASSWORD": "p@:/ %+&=é", "NAME": ""}
DATABASES["default"]["OPTIONS"] = {"service": "s", "sslmode": "require", "pool": False, "assume_role": "r"}
"""
    program = """
import json, config
s = config.celery_app.outbox.settings
print(json.dumps([s.postgres_url.get_secret_value(), s.mongo_db, s.hints, s.bots, s.event_retention.days,
    s.limits.op_timeout.seconds, s.limits.max_effect_attempts, s.log_format, s.uses_mongo]))
"""
    url, *values = json.loads(shop.python("-c", program, settings=settings, OUTBOX_LOG_FORMAT="json"))
    assert values == ["mine", False, ["a.b", "c"], 90, 4, 7, "json", True]
    assert conninfo_to_dict(url) == {
        "host": "/a folder",
        "port": "1",
        "password": "p@:/ %+&=é",
        "service": "s",
        "sslmode": "require",
        "options": "-c role=r",
    }


def test_a_call_outside_a_transaction_uses_the_table_only_without_mongodb(shop, mongo_server):
    shop.manage("migrate")
    call = "import asyncio, jobs; jobs.note.delay(1); asyncio.run(jobs.note.adelay(2))"
    shop.shell(call)
    assert (shop.sql("SELECT count(*) FROM outbox.calls"), shop.mongo.list_collection_names()) == ([2], [])
    shop.shell(call, OUTBOX_MONGO_URL=mongo_server.url)
    assert (shop.sql("SELECT count(*) FROM outbox.calls"), shop.mongo["trigger_effects"].count_documents({})) == (
        [2],
        2,
    )


ORDERS = """
import time, jobs
from django.test import Client
for quantity in (99, 2):
    Client(headers={"host": "localhost"}).post(f"/orders/{quantity}", {"email": "buyer@example.com"})
for result in (jobs.counting.enqueue(), jobs.elsewhere.using(backend="default").enqueue()):
    while not result.is_finished:
        time.sleep(0.05)
        result.refresh()
    print("result", result.return_value[-1], result.attempts)
"""


@pytest.mark.quick
def test_a_real_worker_runs_the_example(shop, tmp_path):
    shop.manage("migrate")
    log = tmp_path / "worker.log"
    with EmbeddedRedis(tmp_path / "redis") as redis, Supervisor() as supervisor:
        shop.environment["CELERY_BROKER_URL"] = redis.url
        argv = [PYTHON, "-m", "celery", "-A", "config", "worker", "-c1", "-lINFO", "--without-mingle"]
        worker = supervisor.spawn("worker", argv, log=log, cwd=EXAMPLE, env=shop.environment)
        worker.await_ready(lambda: " ready." in log.read_text(), READY_WITHIN)
        output = shop.shell(ORDERS)
        assert "result 1 1" in output
        assert "result moved 1" in output
        wait_until(lambda: "Order 2 has shipped" in log.read_text())
        listed = shop.python("-m", "celery", "-A", "config", "outbox", "tasks", "list", "--json")
    assert shop.sql("SELECT status FROM orders_order") == ["shipped"]
    assert listed.count('"orders.tasks.ship"') == listed.count('"orders.tasks.send_receipt"') == 1


@pytest.mark.soak
def test_runserver_beat_and_flower_use_djangos_settings(shop, tmp_path):
    shop.manage("migrate")
    web, flower = free_ports(2)
    health = tmp_path / "health"
    celery = ["-m", "celery", "-A", "config"]
    programs = {
        "web": (["manage.py", "runserver", "--noreload", f"127.0.0.1:{web}"], lambda: port_is_open(web)),
        "beat": ([*celery, "beat", "-s", str(tmp_path / "schedule")], health.exists),
        "flower": ([*celery, "flower", "--address=127.0.0.1", f"--port={flower}"], lambda: port_is_open(flower)),
    }
    with EmbeddedRedis(tmp_path / "redis") as redis, Supervisor() as supervisor:
        shop.environment["CELERY_BROKER_URL"] = redis.url
        shop.python(*celery, "outbox", "schema")
        shop.environment["EXTRA_SETTINGS"] = f"OUTBOX_HEALTH_FILE = {str(health)!r}"
        for name, (words, ready) in programs.items():
            log = tmp_path / f"{name}.log"
            process = supervisor.spawn(name, [PYTHON, *words], log=log, cwd=EXAMPLE, env=shop.environment)
            process.await_ready(ready, READY_WITHIN)
        with httpx.Client(trust_env=False, follow_redirects=True, timeout=20) as client:
            assert client.post(f"http://127.0.0.1:{web}/orders/1", data={"email": "a@example.com"}).status_code == 201
            assert client.get(f"http://127.0.0.1:{flower}/outbox").status_code == 200
    assert shop.sql("SELECT count(*) FROM outbox.calls") == [1]


@pytest.mark.soak
def test_outbox_dev_runs_the_calls_of_a_process_without_its_variables(shop, tmp_path):
    log = tmp_path / "dev.log"
    argv = [PYTHON, "-c", "from outbox_core.cli import main; main()", "dev", "--no-flower"]
    shop.manage("migrate")
    shop.shell("import jobs; jobs.note.delay(1)")
    with Supervisor() as supervisor:
        dev = supervisor.spawn("dev", [*argv, f"--folder={tmp_path}/dev"], log=log, cwd=EXAMPLE, env=shop.environment)
        dev.await_ready(lambda: "orders.note" in log.read_text(), READY_WITHIN)
    assert (shop.sql("SELECT count(*) FROM outbox.calls"), shop.mongo.list_collection_names()) == ([0], [])


def test_a_check_reports_the_switch_from_psycopg2(shop):
    settings = "SILENCED_SYSTEM_CHECKS = []"
    assert "effect_outbox.W001" in shop.manage("check", settings=settings)
    assert "no issues" in shop.manage("check", settings=f"{settings}; {WITHOUT_PSYCOPG}")


def test_a_psycopg2_project_migrates_and_calls_in_its_transactions(shop):
    shop.manage("migrate", settings=WITHOUT_PSYCOPG)
    call = "import jobs; from django.db import connection, transaction\nwith transaction.atomic(): jobs.note.delay(1)"
    assert "psycopg2" in shop.shell(f"{call}\nprint(connection.Database)", settings=WITHOUT_PSYCOPG)
    assert shop.sql("SELECT count(*) FROM outbox.calls") == [1]


CONNECTIONS = """
import asyncio
from asgiref.sync import sync_to_async
from django.db import connection
from outbox_core.engine.run.event_loop import run_coroutine

def backend():
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid()")
        return cursor.fetchone()[0]

async def run():
    return [await sync_to_async(backend)(), await asyncio.to_thread(backend)]

own, other = run_coroutine(run())
connection.cursor().execute("SELECT pg_terminate_backend(%s, 5000)", [other])
print("shared", [own == backend(), other == backend()], "recovered", len(run_coroutine(run())))
"""


def test_a_coroutine_uses_its_tasks_connection_and_its_threads_get_new_ones(shop):
    assert "shared [True, False] recovered 2" in shop.shell(CONNECTIONS)


UNRELAYED = """
from django.db import connection, transaction
from django_tasks import task

@task
def ship(order_id): ...

with transaction.atomic():
    result = ship.enqueue(17)
    connection.cursor().execute("SET LOCAL ROLE " + connection.settings_dict["NAME"])
    print(ship.get_result(result.id).args)
"""


def test_a_role_that_may_only_insert_reads_a_result_that_waits_for_the_relay(shop, tmp_path, mongo_server):
    shop.manage("migrate")
    role = shop.name
    shop.sql(f"CREATE ROLE {role}; GRANT USAGE ON SCHEMA outbox TO {role}; GRANT INSERT ON outbox.calls TO {role}")
    (tmp_path / "unrelayed.py").write_text(UNRELAYED)
    path = os.pathsep.join([shop.environment["PYTHONPATH"], str(tmp_path)])
    assert "[17]" in shop.shell("import unrelayed", PYTHONPATH=path, OUTBOX_MONGO_URL=mongo_server.url)
