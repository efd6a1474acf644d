"""Whatever interrupts a task in a PostgreSQL query also cancels that query, so that its locks are freed."""

import psycopg
import pytest

from tests.observers.postgres.deployment import postgres_server
from tests.tasks.deployment import deployment
from tests.waiting import wait_until
from tests.worker import slow_queries

pytestmark = [pytest.mark.long, pytest.mark.promise("T31")]


@pytest.fixture(scope="module")
def postgres():
    with postgres_server() as server:
        yield server


@pytest.mark.parametrize("pool", ["prefork", "solo", "gevent"])
def test_the_query_is_cancelled(tmp_path, mongo_server, postgres, pool):
    def is_sleeping():
        return admin.execute("SELECT FROM pg_stat_activity WHERE wait_event = 'PgSleep'").rowcount > 0

    def start(name, **options):
        result = shop.app.tasks[name].apply_async([postgres.url], **options)
        wait_until(is_sleeping, 20)
        return result

    def await_cancellation():
        wait_until(lambda: not is_sleeping(), 20)

    with deployment(tmp_path, mongo_server) as shop, psycopg.connect(postgres.url, autocommit=True) as admin:
        with (shop.folder / "tasks.py").open("a") as module:
            module.write("from tests.worker import slow_queries\nslow_queries.register(app)\n")
        slow_queries.register(shop.app)
        shop.worker("-P", pool, "-c", "1")  # Each task then runs in the process that was interrupted before.
        start("query", time_limit=2)
        await_cancellation()
        start("batch")
        await_cancellation()
        if pool != "solo":
            start("query").revoke(terminate=True)
            await_cancellation()
            start("query", deadline=2)
            await_cancellation()
