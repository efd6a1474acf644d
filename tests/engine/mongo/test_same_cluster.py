"""Every call that takes a session accepts the outbox's cluster and refuses another, however the client connects."""

import asyncio
import select
import socket
import socketserver
import struct
import subprocess
import threading
from contextlib import ExitStack, closing, contextmanager, suppress
from types import SimpleNamespace

import pytest
from celery import Celery, chord
from pymongo import AsyncMongoClient, MongoClient

from outbox_core import DurableTask, InvalidInputError, StrictModeError, install
from outbox_core.dev import EmbeddedMongo
from outbox_core.dev.programs import find_mongod
from outbox_core.engine.mongo import sessions
from outbox_core.tasks.sending.joining import django_transaction
from tests.deploy.mongo_servers import Member
from tests.stores.conftest import admin  # noqa: F401 - pytest uses it
from tests.tasks.deployment import free_ports

pytestmark = [pytest.mark.long, pytest.mark.promise("E02")]
EVENT = {"type": "order"}


class Balancer(socketserver.BaseRequestHandler):
    """Forwards a connection after the PROXY v2 header that mongos expects from a load balancer."""

    def handle(self):
        loopback = socket.inet_aton("127.0.0.1")
        addresses = loopback * 2 + struct.pack("!HH", self.client_address[1], self.server.target)
        with socket.create_connection(("127.0.0.1", self.server.target)) as router, suppress(OSError):
            router.sendall(b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c" + addresses)
            peers = {router: self.request, self.request: router}
            while data := (source := select.select(peers, [], [])[0][0]).recv(65536):
                peers[source].sendall(data)


def start_router(stack, config):
    """Return the router's own URL, and its URL through a load balancer."""
    port, balanced = free_ports(2)
    options = f"--configdb {config.address} --port {port} --setParameter loadBalancerPort={balanced}".split()
    command = [find_mongod().with_name("mongos"), *options, "--bind_ip", "127.0.0.1", "--nounixsocket"]
    stack.callback(stack.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL)).kill)
    balancer = stack.enter_context(socketserver.ThreadingTCPServer(("127.0.0.1", 0), Balancer))
    balancer.target = balanced
    balancer.daemon_threads = True
    threading.Thread(target=balancer.serve_forever, daemon=True).start()
    stack.callback(balancer.shutdown)
    with MongoClient("127.0.0.1", port, serverSelectionTimeoutMS=90_000) as client:
        client.admin.command("transitionFromDedicatedConfigServer")
    return f"mongodb://127.0.0.1:{port}/", f"mongodb://127.0.0.1:{balancer.server_address[1]}/?loadBalanced=true"


def start_config_shard(stack, folder):
    config = stack.enter_context(Member(folder, replica_set="config"))
    stack.callback(config.kill)
    with MongoClient(config.url) as client:
        if client.server_info()["versionArray"][0] < 8:
            pytest.skip("a config server holds data only from MongoDB 8.0")
    return config


@contextmanager
def application(monkeypatch, url=None):
    if url:
        monkeypatch.setenv("OUTBOX_MONGO_URL", url)
    with Celery("shop", broker="memory://", backend="outbox", set_as_current=False) as app:
        outbox = install(app)

        @app.task(base=DurableTask, name="receipt", shared=False)
        def receipt():
            pass

        with closing(outbox):
            outbox.ensure_schema()
            yield SimpleNamespace(app=app, outbox=outbox, task=receipt)


def in_block(block, shop):
    with block:
        shop.task.delay()


async def in_async_block(block, shop):
    async with block:
        shop.task.delay()


CALLS = [
    lambda shop, session: shop.task.apply_async(session=session),
    lambda shop, session: shop.app.send_task("receipt", session=session),
    lambda shop, session: (shop.task.si() | shop.task.si()).apply_async(session=session),
    lambda shop, session: chord([shop.task.si(), shop.task.si()], shop.task.si()).apply_async(session=session),
    lambda shop, session: in_block(shop.outbox.using(session), shop),
    lambda shop, session: in_block(shop.outbox.batch(session), shop),
    lambda shop, session: shop.outbox.append("acme", session=session, **EVENT),
    lambda shop, session: shop.outbox.append_many("acme", [EVENT], session=session),
]
ASYNC_CALLS = [
    lambda shop, session: shop.task.aapply_async(session=session),
    lambda shop, session: in_async_block(shop.outbox.using(session), shop),
    lambda shop, session: in_async_block(shop.outbox.batch(session), shop),
    lambda shop, session: shop.outbox.aappend("acme", session=session, **EVENT),
    lambda shop, session: shop.outbox.aappend_many("acme", [EVENT], session=session),
]
ALL = len(CALLS) + len(ASYNC_CALLS)


def stored(client):
    return sum(client.outbox[name].count_documents({}) for name in ("trigger_effects", "board_events"))


def outcome(shop, url):
    """Make each call in its own transaction. Return how many were refused, and how many rows the cluster gained."""
    refusals = []

    async def call_async():
        async with AsyncMongoClient(url) as client, client.start_session() as session:
            for call in ASYNC_CALLS:
                try:
                    await session.with_transaction(lambda inside, call=call: call(shop, inside))
                except InvalidInputError as error:
                    refusals.append(error)

    with MongoClient(url) as client, client.start_session() as session:
        before = stored(client)
        for call in CALLS:
            try:
                session.with_transaction(lambda inside, call=call: call(shop, inside))
            except InvalidInputError as error:
                refusals.append(error)
        asyncio.run(call_async())
        assert all("a transaction cannot span the two" in str(error) for error in refusals)
        assert not client.outbox.results.find_one({"_id": {"$regex": "^outbox-marker"}})
        return len(refusals), stored(client) - before


ACCEPTED = (0, ALL + 1)  # The chord stores two members.
REFUSED = (ALL, 0)


def test_sharded_clusters_are_distinguished_through_routers_and_load_balancers(tmp_path, monkeypatch):
    with ExitStack() as stack:
        config = start_config_shard(stack, tmp_path / "ours")
        first, second = start_router(stack, config), start_router(stack, config)
        foreign = start_router(stack, start_config_shard(stack, tmp_path / "theirs"))
        with application(monkeypatch, foreign[0]):
            pass  # The other cluster has an outbox too.
        for own in first:
            with application(monkeypatch, own) as shop:
                assert [outcome(shop, url) for url in (*first, *second)] == [ACCEPTED] * 4
                assert [outcome(shop, url) for url in (*foreign, config.url)] == [REFUSED] * 3


def test_replica_sets_with_the_same_name_and_members_are_distinguished(tmp_path, monkeypatch):
    with (
        EmbeddedMongo(tmp_path / "ours") as ours,
        EmbeddedMongo(tmp_path / "theirs") as theirs,
        application(monkeypatch, ours.url) as shop,
    ):
        own, foreign = (f"mongodb://localhost:{one.port}/?directConnection=true" for one in (ours, theirs))
        assert outcome(shop, foreign) == REFUSED
        # As when two containers that both call themselves mongo:27017 are reached through forwarded ports.
        server = sessions._server
        monkeypatch.setattr(sessions, "_server", lambda one: server(one)._replace(members=frozenset({"mongo"})))
        assert outcome(shop, foreign) == REFUSED
        assert outcome(shop, own) == ACCEPTED


def test_unverified_session_passes_for_a_user_who_may_read_and_write(admin, monkeypatch):  # noqa: F811
    server = sessions._server
    monkeypatch.setattr(sessions, "_server", lambda one: server(one)._replace(process_id=None))  # As two routers.
    with application(monkeypatch) as shop:
        host, port = admin.address
        url = f"mongodb://app:app@{host}:{port}/?authSource=outbox"
        assert outcome(shop, url) == ACCEPTED


def test_unverified_session_fires_for_a_narrower_user_who_is_checked_once_that_is_possible(admin, monkeypatch):  # noqa: F811
    server = sessions._server
    monkeypatch.setattr(sessions, "_server", lambda one: server(one)._replace(process_id=None))  # As two routers.
    with application(monkeypatch) as shop:
        _host, port = admin.address
        events = {"resource": {"db": "outbox", "collection": "board_events"}, "actions": ["find", "insert"]}
        admin.outbox.command("createRole", "events", privileges=[events], roles=[])
        admin.outbox.command({"createUser": "narrow", "pwd": "narrow", "roles": ["events"]})
        narrow = f"mongodb://narrow:narrow@localhost:{port}/?authSource=outbox&directConnection=true"
        with MongoClient(narrow) as client, client.start_session() as session, session.start_transaction():
            with pytest.raises(StrictModeError, match="unverified-session"):
                shop.outbox.append("acme", session=session, **EVENT)
            with monkeypatch.context() as patch:
                patch.setattr("outbox_core.tasks.sending.joining.mongo_sessions", lambda: [session])
                with pytest.raises(StrictModeError, match="unverified-session"):
                    django_transaction(shop.outbox)
            shop.outbox.runtime.checks.configure(strict=False, allow=["unverified-session"])
            assert not shop.outbox.append("acme", session=session, **EVENT).duplicate
            admin.outbox.command("updateUser", "narrow", roles=["readWrite"])
            monkeypatch.setattr(sessions, "_reads_marker", lambda *_: False)
            with pytest.raises(InvalidInputError, match="not the outbox's"):
                shop.outbox.append("acme", session=session, **EVENT)
