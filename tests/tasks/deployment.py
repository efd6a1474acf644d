"""Real workers and beat for an application whose module is called `tasks`."""

import json
import os
import shutil
import socket
import subprocess
import sys
import uuid
from contextlib import ExitStack, contextmanager, suppress
from datetime import timedelta
from pathlib import Path

import pytest
from kombu import pools
from pymongo import MongoClient

from outbox_core.dev import EmbeddedRedis, Process, Supervisor
from outbox_core.dev.servers import port_is_open
from outbox_core.dev.supervisor import STOP_GRACE
from outbox_core.settings import Settings
from tests.acceptance.nursery import nursery
from tests.acceptance.stack import READY_WITHIN, ROOT, SHORT
from tests.tasks.shop import build


class Deployment:
    """Its database is new and has no schema, unless `prepared` gives the `PreparedDatabases` to borrow one from."""

    def __init__(
        self, folder, stack, mongo_url, *, prepared=None, rabbit=False, postgres_url=None, url_options="", **conf
    ):
        self.folder = folder
        self.fresh = False
        """Whether Celery starts in a new interpreter, instead of being forked from one that has its imports."""
        self._stack = stack
        self.redis = stack.enter_context(EmbeddedRedis(folder / "redis"))
        name = stack.enter_context(prepared.borrowed()) if prepared else f"test_{uuid.uuid4().hex}"
        self.database = stack.enter_context(MongoClient(mongo_url))[name]
        if not prepared:
            stack.callback(self.database.client.drop_database, self.database)
        self.supervisor = stack.enter_context(Supervisor())
        stack.callback(self.supervisor.kill_all)
        if url_options:
            mongo_url += f"&{url_options}"
        self.environment = {**os.environ, **SHORT, "OUTBOX_MONGO_URL": mongo_url, "OUTBOX_MONGO_DB": self.database.name}
        self.environment["PYTHONPATH"] = f"{folder}{os.pathsep}{ROOT}"
        conf = {"broker": self._rabbit() if rabbit else self.redis.url, "backend": self.redis.url, **conf}
        if postgres_url:
            self.environment["OUTBOX_POSTGRES_URL"] = postgres_url
        settings = Settings(mongo_url=mongo_url, mongo_db=self.database.name, postgres_url=postgres_url)
        self.app = build(folder, settings=settings, **conf)
        _forget_connections(self.app)
        if hasattr(self.app, "outbox"):
            stack.callback(self.app.outbox.close)
        if results := getattr(self.app.backend, "result_consumer", None):
            # A result that is garbage-collected during a later test would unsubscribe from the stopped server.
            stack.callback(setattr, results, "cancel_for", lambda _: None)
        (folder / "notes").touch()
        (folder / "beat_schedule.py").write_text("raise SystemExit('imported the wrong module')")
        (folder / "tasks.py").write_text(
            "from tests.tasks import shop\nshop.record_signals()\n"
            f"app = shop.build({str(folder)!r}, current=True, **{conf!r})\n"
            "@app.task\ndef own(): ...\n"
        )

    def __getattr__(self, name):
        return self.app.tasks[name]

    def start(self, argv, ready, cwd=None, within=READY_WITHIN, **variables):
        log = self._next_log()
        process = self.supervisor.spawn(
            log.stem, argv, log=log, cwd=cwd or self.folder, env=self.environment | variables
        )
        return _when_ready(process, ready, within)

    def celery(self, *words, ready, **variables):
        words = ["-A", "tasks", *words]
        changes_imports = "gevent" in " ".join(words) or not all(name.startswith("OUTBOX_") for name in variables)
        if self.fresh or changes_imports:
            return self.start([sys.executable, "-m", "celery", *words], ready, **variables)
        log = self._next_log()
        forked = nursery().start("celery", words, env=self.environment | variables, cwd=self.folder, log=log)
        process = Process(log.stem, forked, log, STOP_GRACE)
        self._stack.callback(process.kill)
        return _when_ready(process, ready, READY_WITHIN)

    def _next_log(self):
        return self.folder / f"{len(list(self.folder.glob('*.log')))}.log"

    def worker(self, *options, **variables):
        return self.celery("worker", "-lINFO", "-c2", "--without-mingle", *options, ready=" ready.", **variables)

    def spawn_pool_processes(self):
        self.fresh = True
        with (self.folder / "tasks.py").open("a") as module:
            module.write("import billiard\nbilliard.set_start_method('spawn', force=True)\n")
            module.write("app.conf.worker_pool_start_method = 'spawn'\napp.conf.worker_proc_alive_timeout = 60\n")

    def use_default_limits(self):
        for name in SHORT:
            del self.environment[name]

    def beat(self):
        return self.celery("beat", "-lINFO", ready="beat: Starting")

    def notes(self, result=None):
        lines = (self.folder / "notes").read_text().split("\n")[:-1]
        return [what for task_id, what in map(json.loads, lines) if result is None or task_id == result.id]

    def row(self, result):
        return self.database["trigger_effects"].find_one({"event_id": result.id})

    def _rabbit(self):
        """Debian's command on PATH switches to the system user, so its script is called directly."""
        server = shutil.which("rabbitmq-server", path=f"/usr/lib/rabbitmq/bin{os.pathsep}{os.environ['PATH']}")
        if server is None:
            pytest.skip("RabbitMQ is not installed; on Debian: apt install rabbitmq-server")
        port, epmd, cluster = free_ports(3)
        home = Path(self.folder, "rabbit")
        home.mkdir()
        self.start(["epmd", "-address", "127.0.0.1", "-port", str(epmd)], lambda: port_is_open(epmd))
        files = ("MNESIA_BASE", "LOG_BASE", "ENABLED_PLUGINS_FILE", "CONFIG_FILE", "CONF_ENV_FILE")
        node = {"HOME": str(home), "ERL_EPMD_PORT": str(epmd), "ERL_EPMD_ADDRESS": "127.0.0.1"}
        control = [str(Path(server).with_name("rabbitmqctl")), "--quiet", "--node=test@localhost"]
        self.rabbitmqctl = lambda *words: subprocess.run([*control, *words], env=os.environ | node, check=True)
        self.start(
            [server],
            "completed with",
            within=timedelta(minutes=2),
            **node,
            RABBITMQ_NODENAME="test@localhost",
            RABBITMQ_NODE_IP_ADDRESS="127.0.0.1",
            RABBITMQ_NODE_PORT=str(port),
            RABBITMQ_DIST_PORT=str(cluster),
            RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS="-kernel inet_dist_use_interface {127,0,0,1}",
            **{f"RABBITMQ_{name}": str(home / name.lower()) for name in files},
        )
        return f"amqp://127.0.0.1:{port}//"


def _when_ready(process, ready, within):
    process.await_ready(ready if callable(ready) else lambda: ready in process.log.read_text(), within)
    return process


def _forget_connections(app):
    """Kombu shares its pools by address, and an earlier test's broker may have had the same port."""
    for group in (pools.connections, pools.producers):
        with suppress(KeyError):
            del group[app.connection_for_write()]


def free_ports(count):
    with ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


@contextmanager
def deployment(folder, mongo_server, **options):
    with ExitStack() as stack:
        yield Deployment(folder, stack, mongo_server.url, **options)


def pids(shop, result):
    """Return the process of each start of a `sleep` task."""
    return [note for note in shop.notes(result) if isinstance(note, int)]


def published(app, queue="celery"):
    """Take the messages that wait in an in-memory broker."""
    messages = []
    with app.connection_for_read() as connection:
        bound = app.amqp.queues[queue](connection.default_channel)
        bound.declare()
        while message := bound.get(no_ack=True, accept=["application/json"]):
            messages.append(message)
    return messages
