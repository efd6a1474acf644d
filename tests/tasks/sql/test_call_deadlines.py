"""A call in an application waits for silent databases for at most twice OP_TIMEOUT, with all its retries."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from copy import copy
from datetime import timedelta
from urllib.parse import urlsplit

import pymongo
import pytest
from celery import Celery, chord, group
from psycopg.conninfo import conninfo_to_dict

from outbox_core import DurableTask, install
from outbox_core.common.limits import Limits
from outbox_core.errors import TransientError
from outbox_core.settings import Settings
from tests.cluster.proxy import Proxy, ProxyThread
from tests.cluster.silent_proxy import SilentProxy

pytestmark = pytest.mark.long

TIMEOUT_S = 3
HEARTBEAT_S = 10


def nothing(*_):
    pass


class Shop:
    def __init__(self, settings):
        self.app = Celery("shop", broker="memory://", backend="outbox", task_cls=DurableTask, set_as_current=False)
        self.outbox = install(self.app, settings)
        self.work = self.app.task(name="work", shared=False)(nothing)
        self.once = self.app.task(name="once", shared=False, unique_key=lambda name: name)(nothing)
        self.app.finalize()

    def making(self, name):
        """Return a view of the application with the keys and the stored task of one kind of call."""
        view = copy(self)
        view.name = name
        view.known_id = f"known-{name}"
        return view


def batch(shop):
    with shop.outbox.batch():
        shop.work.delay()
        shop.work.apply_async(ordering_key=shop.name)
        shop.once.delay(shop.name)
        shop.outbox.publish("placed")


def transaction(shop):
    def body(opened):
        opened.database.orders.insert_one({}, session=opened.session)
        shop.once.delay(shop.name)
        opened.append(type="placed")

    shop.outbox.run_in_transaction("default", body)


CALLS = {
    "delay": lambda shop: shop.work.delay(),
    "keyed": lambda shop: shop.work.apply_async(ordering_key=shop.name),
    "unique": lambda shop: shop.once.delay(shop.name),
    "chain": lambda shop: (shop.work.s() | shop.work.s()).delay(),
    "group": lambda shop: group(shop.work.s(), shop.once.s(shop.name), app=shop.app).delay(),
    "chord": lambda shop: chord([shop.work.s(), shop.work.s()], shop.work.s(), app=shop.app).delay(),
    "publish": lambda shop: shop.outbox.publish("placed"),
    "append": lambda shop: shop.outbox.append("default", type="placed"),
    "signal": lambda shop: shop.outbox.signal(shop.known_id, "note"),
    "revoke": lambda shop: shop.outbox.revoke("unknown"),
    "batch": batch,
    "transaction": transaction,
    "state": lambda shop: shop.app.AsyncResult(shop.known_id).state,
    "adelay": lambda shop: asyncio.run(shop.work.adelay()),
    "aunique": lambda shop: asyncio.run(shop.once.adelay(shop.name)),
    "apublish": lambda shop: asyncio.run(shop.outbox.apublish("placed")),
    "asignal": lambda shop: asyncio.run(shop.outbox.asignal(shop.known_id, "note")),
    "arevoke": lambda shop: asyncio.run(shop.outbox.arevoke("unknown")),
}


@pytest.fixture
def proxies(mongo_server, server):
    target = conninfo_to_dict(server.url)
    with (
        ProxyThread() as thread,
        closing(Proxy(thread, lambda: urlsplit(mongo_server.url).port)) as mongo,
        closing(SilentProxy((target["host"], int(target["port"])))) as postgres,
    ):
        yield {"mongo": mongo, "postgres": postgres}


@pytest.fixture
def shops(app, server, proxies, mongo_harness):
    target = conninfo_to_dict(server.url)
    settings = Settings(
        mongo_url=f"mongodb://{proxies['mongo'].address}/?directConnection=true",
        mongo_db=mongo_harness.database.name,
        postgres_url=f"postgresql://{target['user']}@127.0.0.1:{proxies['postgres'].port}/{target['dbname']}",
        limits=Limits(op_timeout=timedelta(seconds=TIMEOUT_S)),
    )
    waiting = app.task(name="work", shared=False)(nothing)
    shop = Shop(settings)
    views = list(map(shop.making, CALLS))
    with app.outbox.batch():
        for view in views:
            waiting.apply_async(task_id=view.known_id)
    with closing(shop.outbox):
        yield views


def timed(shop):
    """Return the seconds that a call takes, and whether it succeeds."""
    started = time.monotonic()
    try:
        CALLS[shop.name](shop)
    except TransientError:
        return time.monotonic() - started, False
    return time.monotonic() - started, True


@pytest.mark.parametrize("connections", ["warm", "new"])
@pytest.mark.parametrize("silent", ["mongo", "postgres", "mongo postgres"])
def test_every_call_ends_within_twice_the_timeout(shops, proxies, silent, connections, record_property):
    if connections == "warm":
        assert all(succeeded for _, succeeded in map(timed, shops))
    with ExitStack() as silence, ThreadPoolExecutor(len(shops)) as threads:
        for name in silent.split():
            silence.enter_context(proxies[name].hanging())
        ended = dict(zip(CALLS, threads.map(timed, shops), strict=True))
    record_property("longest_s", max(seconds for seconds, _ in ended.values()))
    assert {name: seconds for name, (seconds, _) in ended.items() if seconds > 2 * TIMEOUT_S} == {}
    assert {name for name, (_, succeeded) in ended.items() if succeeded} == (set() if "mongo" in silent else {*CALLS})


def test_asynchronous_calls_that_wait_for_a_thread_end_as_soon(shops, proxies, record_property):
    async def failing_call():
        started = time.monotonic()
        with pytest.raises(TransientError):
            await shops[0].work.adelay()
        return time.monotonic() - started

    async def call_many():
        return await asyncio.gather(*(failing_call() for _ in range(70)))

    shops[0].work.delay()
    with proxies["mongo"].hanging():
        seconds = max(asyncio.run(call_many()))
    record_property("longest_s", seconds)
    assert seconds < 2 * TIMEOUT_S


def test_a_command_with_a_long_time_limit_ends_when_the_server_is_found_silent(shops, proxies, record_property):
    maintenance = shops[0].outbox.store.maintenance
    maintenance.now()
    started = time.monotonic()
    with proxies["mongo"].hanging(), pymongo.timeout(90), pytest.raises(TransientError):
        maintenance.now()
    seconds = time.monotonic() - started
    record_property("longest_s", seconds)
    assert seconds < HEARTBEAT_S + 5 * TIMEOUT_S


def test_slow_commands_in_a_row_share_the_limit(shops, proxies):
    (shop,) = (shop for shop in shops if shop.name == "batch")
    batch(shop)
    with proxies["mongo"].delaying(TIMEOUT_S / 4):
        seconds, succeeded = timed(shop)
    assert seconds < 2 * TIMEOUT_S
    assert not succeeded


def test_prompt_commands_and_the_callers_own_time_do_not_count(shops, proxies):
    def body(opened):
        until = time.monotonic() + 2 * TIMEOUT_S
        while time.monotonic() < until:
            opened.database.orders.find_one({}, session=opened.session)
            with proxies["mongo"].delaying(TIMEOUT_S / 8):
                opened.database.orders.find_one({}, session=opened.session)
        opened.append(type="placed")

    shops[0].outbox.run_in_transaction("default", body)
