"""Brokers that two workers share, and their faults.

Each worker has its own database or virtual host. Workers sign in as users of their own, so that the test can still send
and read while they are refused. A fault is a context manager, which checks that it has taken effect.
"""

import json
import os
import signal
import socket
import subprocess
import time
import uuid
from contextlib import closing, contextmanager, suppress
from urllib.parse import urlsplit

import amqp
import pytest
import redis
from kombu import Connection
from redis.backoff import NoBackoff
from redis.retry import Retry

from outbox_core.dev import EmbeddedRedis
from outbox_core.dev.servers import HOST, port_is_open
from tests.acceptance.redis_servers import Sentinel
from tests.acceptance.stack import refusing_port
from tests.deploy.relay import Relay
from tests.waiting import wait_until

REPLY_DELAY_S = 2
BYTES_PER_S = 1_000_000
LARGE_BYTES = 5_000_000
PASSWORD = "first-word"  # noqa: S105 - for servers that the test starts

_SESSION = "auth hello select multi exec publish del"
COMMANDS_OF_CELERY = {
    "worker": f"{_SESSION} ping lpush rpush rpop brpop llen exists sadd srem smembers zadd zrem zrange "
    "hset hget hdel get set pexpire evalsha script|load script|exists time psubscribe punsubscribe",
    "results": f"{_SESSION} get mget set setex expire subscribe unsubscribe",
}
"""What kombu and the result backend send for this workload. Kombu needs WATCH only to restore a message."""

NAMES_OF_CELERY = r"^(amq\.default|celery|celeryev.*|.*celery\.pidbox)$"
"""The queues and exchanges that Celery uses with its default settings."""


class Broker:
    """The faults of the network, for any server."""

    name: str
    greeting: bytes
    """A first request, to which the server replies."""

    def __init__(self, stack, port):
        self.port = port
        self._relay = stack.enter_context(closing(Relay(port)))

    def address(self, fault):
        """Only the faults of the network go through the relay, which would hide a refused connection."""
        return self._relay.address if fault in {"slow", "narrow"} else f"{HOST}:{self.port}"

    @contextmanager
    def slow(self):
        with self._relay.slowed(reply_delay_s=REPLY_DELAY_S):
            with socket.create_connection((HOST, urlsplit(self._relay.url).port), timeout=30) as connection:
                sent_at = time.monotonic()
                connection.sendall(self.greeting)
                assert connection.recv(1)
                assert time.monotonic() - sent_at >= REPLY_DELAY_S
            yield

    @contextmanager
    def narrow(self):
        with self._relay.slowed(bytes_per_s=BYTES_PER_S):
            yield
        assert self._relay.limited_bytes > 3 * LARGE_BYTES  # A worker receives, sends and receives a large message.


class _RedisWithUsers(EmbeddedRedis):
    def __init__(self, folder, options):
        super().__init__(folder, persistence=True)
        self._options = list(options)
        for user in COMMANDS_OF_CELERY:
            self._options += ["--user", user, "on", f">{PASSWORD}", "~*", "&*", "+@all"]

    def _prepare(self):
        return [*super()._prepare(), *self._options]


def _client(port, **options):
    """Return a client that reports a refusal at once."""
    return redis.Redis(HOST, port, retry=Retry(NoBackoff(), 0), **options)


class Redis(Broker):
    """One server is both the broker and the result backend."""

    name = "redis"
    greeting = b"PING\r\n"
    options = ()

    def __init__(self, stack, folder):
        self.server = stack.enter_context(_RedisWithUsers(folder / "redis", self.options))
        super().__init__(stack, self.server.port)

    def sender_settings(self, number):
        return {"broker": f"redis://{HOST}:{self.port}/{number}"}

    def worker_settings(self, number, fault):
        location = f"{PASSWORD}@{self.address(fault)}/{number}"
        return {"broker_url": f"redis://worker:{location}", "result_backend": f"redis://results:{location}"}

    def results(self, number):
        """Return a client for the database that holds a worker's results."""
        return _client(self.server.port, db=number)

    def _run(self, *words, **credentials):
        with _client(self.server.port, **credentials) as client:
            return client.execute_command(*words)

    def _assert_refuses(self, error, *words, user="worker"):
        with pytest.raises(error):
            self._run(*words, username=user, password=PASSWORD)

    @contextmanager
    def full(self):
        self._run("CONFIG", "SET", "maxmemory", 1)
        self._assert_refuses(redis.OutOfMemoryError, "LPUSH", "probe", 1)
        yield
        self._run("CONFIG", "SET", "maxmemory", 0)

    @contextmanager
    def read_only(self):
        with refusing_port() as port:
            self._run("REPLICAOF", HOST, port)
            self._assert_refuses(redis.ReadOnlyError, "LPUSH", "probe", 1)
            yield
            self._run("REPLICAOF", "NO", "ONE")

    @contextmanager
    def restarted(self):
        self.server.stop()
        assert not port_is_open(self.port)
        yield
        self.server.start()

    @contextmanager
    def password_changed(self):
        for user in COMMANDS_OF_CELERY:
            self._run("ACL", "SETUSER", user, "resetpass", ">second-word")
            self._run("CLIENT", "KILL", "USER", user)
            self._assert_refuses(redis.AuthenticationError, "PING", user=user)
        yield
        for user in COMMANDS_OF_CELERY:
            self._run("ACL", "SETUSER", user, f">{PASSWORD}")

    @contextmanager
    def restricted(self):
        for user, commands in COMMANDS_OF_CELERY.items():
            self._run("ACL", "SETUSER", user, "-@all", *(f"+{command}" for command in commands.split()))
            self._assert_refuses(redis.exceptions.NoPermissionError, "WATCH", "probe", user=user)
        self._assert_refuses(redis.exceptions.NoPermissionError, "PING", user="results")
        yield


class RedisWithoutCommands(Redis):
    """An unknown command gets another error than a forbidden one. Commands can be removed only at the start."""

    removed = ("WATCH", "UNWATCH", "EVAL", "SCAN", "ECHO", "ROLE", "CONFIG")
    options = tuple(word for command in removed for word in ("--rename-command", command, f"RENAMED-{command}"))

    @contextmanager
    def commands_renamed(self):
        self._assert_refuses(redis.ResponseError, "WATCH", "probe")
        yield


class Sentinels(Redis):
    """A primary, its replica and three Sentinels."""

    name = "sentinel"

    def __init__(self, stack, folder):
        super().__init__(stack, folder)
        self._replica = stack.enter_context(EmbeddedRedis(folder / "replica"))
        self._run("CONFIG", "SET", "repl-diskless-sync-delay", 0)
        with _client(self._replica.port) as replica:
            replica.replicaof(HOST, self.port)
            wait_until(lambda: replica.info()["master_link_status"] == "up", 60, "the replica")
        self._sentinels = [stack.enter_context(Sentinel(folder / f"sentinel-{number}")) for number in range(3)]
        for sentinel in self._sentinels:
            with _client(sentinel.port) as client:
                client.execute_command("SENTINEL", "MONITOR", "shop", HOST, self.port, 2)
                client.execute_command("SENTINEL", "SET", "shop", "down-after-milliseconds", 5_000)
                client.execute_command("SENTINEL", "SET", "shop", "failover-timeout", 5_000)
        wait_until(lambda: self._all_report(sentinels=3, slaves=1), 60, "the Sentinels find each other")

    def _all_report(self, **expected):
        for sentinel in self._sentinels:
            with _client(sentinel.port) as client:
                if not expected.items() <= client.info("sentinel")["master0"].items():
                    return False
        return True

    def sender_settings(self, number):
        last = self._sentinels[-1]
        return {
            "broker": f"sentinel://{HOST}:{last.port}/{number}",
            "broker_transport_options": {"master_name": "shop"},
        }

    def worker_settings(self, number, _fault):
        """Without a timeout, Celery itself would not get past a Sentinel that does not answer."""
        url = ";".join(f"sentinel://{HOST}:{sentinel.port}/{number}" for sentinel in self._sentinels)
        options = {"master_name": "shop", "sentinel_kwargs": {"socket_timeout": 0.2}}
        return {
            "broker_url": url,
            "broker_transport_options": options,
            "result_backend": url,
            "result_backend_transport_options": options,
        }

    @contextmanager
    def one_frozen(self):
        first = self._sentinels[0]
        os.kill(first.pid, signal.SIGSTOP)
        try:
            with _client(first.port, socket_timeout=0.2) as client, pytest.raises(redis.TimeoutError):
                client.ping()
            yield
        finally:
            os.kill(first.pid, signal.SIGCONT)

    @contextmanager
    def failover(self):
        """The replica has everything when the primary dies. Otherwise chance would decide which worker loses a call."""
        with _client(self.port) as primary:
            primary.set("probe", 1)
            assert primary.wait(1, 4_000) == 1
        self.server.kill()
        self.server = self._replica
        yield
        wait_until(lambda: self._all_report(address=f"{HOST}:{self._replica.port}"), 90, "the failover")


class RabbitMQ(Broker):
    """New virtual hosts and a new user on a running server. The results go to a Redis that stays healthy."""

    name = "rabbitmq"
    greeting = b"AMQP\x00\x00\x09\x01"

    def __init__(self, stack, folder, owner):
        super().__init__(stack, urlsplit(owner.app.conf.broker_url).port)
        self._control = owner.rabbitmqctl
        self._backend = stack.enter_context(EmbeddedRedis(folder / "redis"))
        self._user = uuid.uuid4().hex
        self._hosts = {number: f"{self._user}-{number}" for number in (1, 2)}
        everything = dict.fromkeys(("configure", "write", "read"), ".*")
        definitions = {
            "users": [{"name": self._user, "password": PASSWORD, "tags": ""}],
            "vhosts": [{"name": host} for host in self._hosts.values()],
            "permissions": [
                {"user": user, "vhost": host, **everything}
                for user in ("guest", self._user)
                for host in self._hosts.values()
            ],
        }
        (folder / "definitions.json").write_text(json.dumps(definitions))
        self._control("import_definitions", str(folder / "definitions.json"))
        wait_until(self._accepts_workers, 60, "the virtual hosts")

    def sender_settings(self, number):
        """With confirmations, the test's own calls cannot be lost on a connection that a restart has closed."""
        url = f"amqp://{HOST}:{self.port}/{self._hosts[number]}"
        return {"broker": url, "broker_transport_options": {"confirm_publish": True}}

    def worker_settings(self, number, fault):
        addresses = [self._relay.address, self.address(fault)] if fault == "failover" else [self.address(fault)]
        return {
            "broker_url": ";".join(self._url(address, number) for address in addresses),
            "result_backend": f"redis://{HOST}:{self._backend.port}/{number}",
        }

    def results(self, number):
        return _client(self._backend.port, db=number)

    def _url(self, address, number):
        return f"amqp://{self._user}:{PASSWORD}@{address}/{self._hosts[number]}"

    def _publish(self, number=1, exchange="", timeout=30):
        """Publish a message that has no queue, as a worker's user, and wait for its confirmation."""
        connection = Connection(self._url(f"{HOST}:{self.port}", number), transport_options={"confirm_publish": True})
        try:
            connection.connect()
            connection.channel().basic_publish(amqp.Message("probe"), exchange, "probe", confirm_timeout=timeout)
        finally:
            connection.collect()

    def _accepts_workers(self, timeout=30):
        try:
            for number in self._hosts:
                self._publish(number, timeout=timeout)
        except (OSError, amqp.AMQPError):
            return False
        return True

    def _permit(self, *, configure=".*", write=".*", read=".*"):
        for host in self._hosts.values():
            self._control("set_permissions", "--vhost", host, self._user, configure, write, read)

    def _disconnect_workers(self):
        """An open connection keeps its password, and its channels remember their permissions."""

        def close_all():
            with suppress(subprocess.CalledProcessError):  # The command fails if a connection closes meanwhile.
                self._control("close_all_user_connections", self._user, "a test")
                return True
            return False

        wait_until(close_all, 60, "RabbitMQ closes the workers' connections")

    @contextmanager
    def full(self):
        self._control("set_vm_memory_high_watermark", "0")
        try:
            wait_until(lambda: not self._accepts_workers(timeout=1), 30, "the alarm")
            yield
        finally:
            self._control("set_vm_memory_high_watermark", "0.4")

    @contextmanager
    def read_only(self):
        self._permit(write="^$")
        self._disconnect_workers()
        with pytest.raises(amqp.AccessRefused):
            self._publish()
        yield
        self._permit()

    @contextmanager
    def restarted(self):
        self._control("stop_app")
        try:
            assert not port_is_open(self.port)
            yield
        finally:
            self._control("start_app")

    @contextmanager
    def failover(self):
        """The first of the workers' two addresses is lost for good."""
        self._relay.close()
        assert not port_is_open(urlsplit(self._relay.url).port)
        yield

    @contextmanager
    def password_changed(self):
        self._control("change_password", self._user, "second-word")
        self._disconnect_workers()
        with pytest.raises(amqp.AccessRefused):
            self._publish()
        yield
        self._control("change_password", self._user, PASSWORD)

    @contextmanager
    def restricted(self):
        self._permit(configure=NAMES_OF_CELERY, write=NAMES_OF_CELERY, read=NAMES_OF_CELERY)
        with pytest.raises(amqp.AccessRefused):
            self._publish(exchange="amq.direct")
        yield
