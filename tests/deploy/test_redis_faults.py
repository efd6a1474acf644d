"""A worker of an application with the manual's settings for Redis outlasts its faults."""

import os
import re
import select
import socket
import threading
import time
from collections import deque
from contextlib import closing, contextmanager, suppress

import pytest
import redis
from celery import Celery

from outbox_core.dev import EmbeddedMongo
from tests.acceptance.stack import ROOT, refusing_port
from tests.deploy.test_health import expect, health
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.promise("C03")]

CHUNK_BYTES = 65_536
WARNING = "can exit when Redis fails"
APPLICATION = """
import os
from pathlib import Path
from celery import Celery
from outbox_core import install
from tests.deploy.site import add_tally

app = Celery("site", broker=os.environ["OUTBOX_BROKER_URL"])
install(app)
add_tally(app)

@app.task(name="touch")
def touch(name):
    Path(name).touch()
"""


class Relay:
    """Forwards connections to a port. After `silence`, the existing ones stay open and carry nothing."""

    def __init__(self, port):
        self._port = port
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._sockets = []
        self._silent = set()
        self._open = threading.Event()
        self._open.set()
        self._allowance = 0
        self._reply_delay_s = 0
        self._bytes_per_s = None
        self.limited_bytes = 0
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.url = f"redis://{self.address}/0"
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self):
        with suppress(OSError):
            while True:
                pair = (self._listener.accept()[0], socket.create_connection(("127.0.0.1", self._port)))
                self._sockets += pair
                client, server = pair
                threading.Thread(target=self._copy, args=(client, server, self._requests(client)), daemon=True).start()
                threading.Thread(target=self._copy, args=(server, client, self._replies(server)), daemon=True).start()

    def _requests(self, client):
        while data := client.recv(CHUNK_BYTES):
            if self._bytes_per_s:  # A large buffer would take a whole message at once, which a narrow link does not.
                client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 * CHUNK_BYTES)
            yield data

    def _replies(self, server):
        """Yield each reply when it is due. Reading continues meanwhile, so that the delays do not add up."""
        delayed = deque()
        while True:
            while delayed:
                due_at, data = delayed[0]
                remaining_s = due_at - time.monotonic()
                if remaining_s > 0 and select.select([server], [], [], remaining_s)[0]:
                    break
                delayed.popleft()
                yield data
            if not (data := server.recv(CHUNK_BYTES)):
                break
            delayed.append((time.monotonic() + self._reply_delay_s, data))
        for due_at, data in delayed:
            time.sleep(max(0, due_at - time.monotonic()))
            yield data

    def _copy(self, source, target, chunks):
        with suppress(OSError, ValueError):  # `select` raises ValueError for a closed socket.
            for data in chunks:
                if source in self._silent:
                    break
                if bytes_per_s := self._bytes_per_s:
                    time.sleep(len(data) / bytes_per_s)
                    self.limited_bytes += len(data)
                target.sendall(self._hold(data, target))
            self._open.wait()
            if source not in self._silent:
                target.shutdown(socket.SHUT_RDWR)

    def _hold(self, data, target):
        """Wait for the end of a pause, and return what has not been sent."""
        while data and not self._open.is_set():
            allowed = min(self._allowance, len(data))
            self._allowance -= allowed
            target.sendall(data[:allowed])
            data = data[allowed:]
            if data:
                self._open.wait()
        return data

    @contextmanager
    def paused(self, after_bytes=0):
        """Hold what all connections carry, including new ones, until the block ends."""
        self._allowance = after_bytes
        self._open.clear()
        try:
            yield
        finally:
            self._open.set()

    @contextmanager
    def slowed(self, *, reply_delay_s=0, bytes_per_s=None):
        """Delay everything that the server sends, or limit each connection's rate in both directions."""
        self._reply_delay_s = reply_delay_s
        self._bytes_per_s = bytes_per_s
        try:
            yield
        finally:
            self._reply_delay_s = 0
            self._bytes_per_s = None

    def silence(self, ports=None):
        """`ports` selects connections by the client port that the server sees."""
        for pair in zip(self._sockets[::2], self._sockets[1::2], strict=True):
            if ports is None or pair[1].getsockname()[1] in ports:
                self._silent.update(pair)

    def disconnect(self, *, only_clients=False):
        for one in self._sockets[:: 2 if only_clients else 1]:
            with suppress(OSError):
                one.shutdown(socket.SHUT_RDWR)

    def disconnect_silenced(self):
        for one in self._silent:
            with suppress(OSError):
                one.shutdown(socket.SHUT_RDWR)

    def close(self):
        for one in (self._listener, *self._sockets):
            with suppress(OSError):
                one.shutdown(socket.SHUT_RDWR)
            one.close()


def start(site, settings="", **env):
    """The application's module is called `tasks`, so it hides the ready-made app."""
    (site.folder / "tasks.py").write_text(APPLICATION + settings)
    site.env["PYTHONPATH"] = os.pathsep.join([str(site.folder), str(ROOT)])
    return site.worker(cwd=site.folder, **env)


def assert_works(site, worker, sender, name):
    """An ordinary task shows that the worker consumes. It is sent again, because Celery can lose one in a fault."""
    effect_id = site.tally.delay().id

    def ran():
        assert worker.poll() is None, worker.log.read_text()
        if not sender.connection_for_write().default_channel.client.llen("celery"):
            sender.send_task("touch", [name])
        return (site.folder / name).exists()

    wait_until(ran, 90, f"an ordinary task after {name}")
    wait_until(lambda: site.counted()[effect_id] == 1, 30, f"a durable task after {name}")


@pytest.fixture
def site(site):
    site.use(site.enter(EmbeddedMongo(site.folder / "mongo")).url)
    return site


@pytest.fixture
def sender(redis_server):
    with Celery(broker=redis_server.url, set_as_current=False) as app:
        yield app


@pytest.fixture
def client(redis_server):
    with redis.Redis.from_url(redis_server.url) as client:
        yield client


def test_without_retries_the_worker_warns_once_and_the_doctor_names_the_same_setting(site):
    worker = start(site, "app.conf.broker_channel_error_retry = False")
    fix = "set broker_channel_error_retry=True"
    checks = site.run("celery", "-A", "tasks", "outbox", "doctor", "--json", code=None, cwd=site.folder)["checks"]
    assert (checks[-1]["check"], checks[-1]["status"], checks[-1]["fix"]) == ("broker settings", "warning", fix)
    assert re.findall(f"{WARNING}; (.*)", worker.log.read_text()) == [fix]


@pytest.mark.soak
@pytest.mark.parametrize("fault", ["read-only", "full"])
def test_the_worker_outlasts_a_redis_that_refuses_writes_and_stays_live(site, sender, client, fault):
    worker = start(site, **health(site, "worker"))
    site.beat(cwd=site.folder, **health(site, "beat"))
    sender.send_task("touch", ["later"], countdown=3000)  # The worker holds it unacknowledged.
    assert_works(site, worker, sender, "the start")
    with refusing_port() as port:
        if fault == "full":
            client.config_set("maxmemory", 1)
            client.client_kill_filter(_type="normal", skipme=True)  # An idle worker may not write otherwise.
        else:
            client.replicaof("127.0.0.1", port)
        for name in ("worker", "beat"):
            expect(site, name, "ready", "the broker")
            expect(site, name, "live")
        client.config_set("maxmemory", 0)
        client.replicaof("NO", "ONE")
    assert_works(site, worker, sender, fault)
    expect(site, "worker", "ready")
    assert WARNING not in worker.log.read_text()


def test_the_worker_outlasts_a_restart_of_redis_while_it_holds_a_message(site, sender, redis_server):
    worker = start(site)
    sender.send_task("touch", ["later"], countdown=3000)
    assert_works(site, worker, sender, "the start")
    redis_server.kill()
    wait_until(lambda: "Cannot connect" in worker.log.read_text(), 30, "an attempt to reconnect")
    redis_server.start()
    assert_works(site, worker, sender, "the restart")


@pytest.mark.soak
def test_the_worker_replaces_connections_that_fall_silent(site, sender, client):
    relay = site.enter(closing(Relay(client.get_connection_kwargs()["port"])))
    worker = start(site, OUTBOX_BROKER_URL=relay.url)
    sender.send_task("touch", ["later"], countdown=3000)
    assert_works(site, worker, sender, "the start")
    relay.silence()
    assert_works(site, worker, sender, "the silence")
