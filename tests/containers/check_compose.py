"""`make test-containers`: the services of compose.yaml run in containers, and the shop survives the loss of workers.

The embedded MongoDB and Valkey stand in for their images. All containers share a loopback, and have no other network.
"""

import json
import tempfile
from pathlib import Path

import pytest

from outbox_core.dev.programs import DEFAULT_MONGODB, MONGODB_BUILDS, VALKEY_BUILD, cached_package
from tests.acceptance.stack import ROOT
from tests.containers.engine import Engine
from tests.deploy.manifests import SERVICES, example_variables, expanded
from tests.waiting import wait_until

pytestmark = pytest.mark.timeout(1_800)

ORDERS = 300
VARIABLES = {**example_variables(), "FLOWER_BASIC_AUTH": "user:password"}
APPLIED = {"command", "environment", "env_file", "init", "read_only", "tmpfs", "cap_drop", "security_opt", "volumes"}
APPLIED |= {"image", "build", "healthcheck", "stop_grace_period"}
LEFT_TO_COMPOSE = {"depends_on", "restart", "pull_policy", "ports"}
INITIATE = """
import pymongo
config = {"_id": "outbox", "members": [{"_id": 0, "host": "mongo:27017"}]}
pymongo.MongoClient("mongo", directConnection=True).admin.command("replSetInitiate", config)
pymongo.MongoClient("mongo", replicaSet="outbox").admin.command("ping")
"""
FLOWER = """
import httpx
url = "http://127.0.0.1:5555/outbox/tasks?name=shop.ship"
print(httpx.get(url).status_code, "succeeded</" in httpx.get(url, auth=("user", "password"), timeout=60).text)
"""


class Services:
    """Starts each service with the options that compose.yaml gives it."""

    def __init__(self, engine):
        self.engine = engine
        self.image = engine.build(ROOT / SERVICES["schema"]["build"]["dockerfile"])
        self.hosts = engine.folder / "hosts"
        self.hosts.write_text("127.0.0.1 localhost mongo broker\n")
        self.hosts.chmod(0o644)
        self.network = "--network=none"
        mongo = self.server("mongo", cached_package("mongodb", MONGODB_BUILDS[DEFAULT_MONGODB]))
        self.network = f"--network=container:{mongo}"
        self.server("broker", cached_package("valkey-server", VALKEY_BUILD))
        engine("exec", mongo, "python", "-c", INITIATE)
        schema = self.start("schema")
        assert engine("wait", schema).stdout.strip() == "0", engine.logs(schema)
        self.running = {name: (name, self.start(name)) for name in ("beat-1", "flower", "metrics")}
        for name in ("killed", "stopped", "last"):
            self.running[name] = ("worker", self.start("worker", f"--env=CELERY_WORKER_HOSTNAME=shop@{name}"))
        for name in self.running:
            wait_until(lambda name=name: self.is_healthy(name), 240, f"the probe of {name}")

    def options(self, service):
        assert service.keys() <= APPLIED | LEFT_TO_COMPOSE
        environment = {name: expanded(value, VARIABLES) for name, value in service.get("environment", {}).items()}
        if "env_file" in service:
            environment = VARIABLES | environment
        yield from (f"--env={name}={value}" for name, value in environment.items())
        for key in ("init", "read_only"):
            if service.get(key):
                yield f"--{key.replace('_', '-')}"
        if self.engine.command[0] == "podman":  # Unlike Docker, it would add writable folders.
            yield "--read-only-tmpfs=false"
        for key in ("tmpfs", "cap_drop", "security_opt"):
            yield from (f"--{key.replace('_', '-')}={value}" for value in service.get(key, ()))
        for mount in service.get("volumes", ()):
            volume, path = mount.split(":")
            yield f"--volume={self.engine.volume(volume)}:{path}"
        yield from (self.network, f"--volume={self.hosts}:/etc/hosts:ro")
        yield f"--stop-timeout={service.get('stop_grace_period', '10s').removesuffix('s')}"

    def server(self, name, programs):
        program, *arguments = SERVICES[name]["command"]
        options = [*self.options(SERVICES[name]), f"--volume={programs.parent}:{programs.parent}:ro", "--user=0"]
        return self.engine.start(*options, self.image, programs / program, *arguments)

    def start(self, name, *options):
        command = [expanded(word, VARIABLES) for word in SERVICES[name]["command"]]
        return self.engine.start(*self.options(SERVICES[name]), *options, self.image, *command)

    def run(self, name, *command, **options):
        return self.engine("exec", "--interactive", self.running[name][1], *command, **options)

    def is_healthy(self, name):
        service, container = self.running[name]
        assert self.engine.state(container)["Running"], self.engine.logs(container)
        return not self.run(name, *SERVICES[service]["healthcheck"]["test"][1:], check=False).returncode

    def end(self, name, how):
        """Kill or stop a container, and return its exit code."""
        _, container = self.running.pop(name)
        self.engine(how, container)
        return int(self.engine("wait", container).stdout)

    def orders(self, *arguments):
        script = Path(__file__).with_name("orders.py").read_text()
        return self.run("metrics", "python", "-", *arguments, given=script).stdout

    def counts(self):
        return json.loads(self.orders("count"))


def assert_confined(services, name):
    status = services.run(name, "cat", "/proc/1/status").stdout
    fields = {line.split(":")[0]: line.split()[-1] for line in status.splitlines()}
    assert (fields["Uid"], int(fields["CapBnd"], 16), fields["NoNewPrivs"]) == ("10001", 0, "1")
    assert "Read-only file system" in services.run(name, "touch", "/app/new", check=False).stderr


def assert_nothing_is_lost(services):
    services.orders("place", str(ORDERS))
    wait_until(lambda: len(services.counts()["busy"]) == 3, 60, "claims of all three workers")
    assert services.end("killed", "kill") == 137
    assert "shop@killed" in services.counts()["busy"]
    assert services.end("stopped", "stop") == 0
    wait_until(lambda: not services.counts()["unfinished"], 400, "the last worker")
    once = dict.fromkeys(("orders", "gateway_charges", "reservations", "shipments", "complete"), ORDERS)
    assert services.counts() == {**once, "unfinished": 0, "busy": []}


def test_the_shop_runs_confined_and_loses_nothing_when_workers_are_killed_and_stopped():
    with tempfile.TemporaryDirectory() as folder, Engine(Path(folder)) as engine:  # podman refuses long paths.
        services = Services(engine)
        for name in services.running:
            assert_confined(services, name)
        assert_nothing_is_lost(services)
        assert services.run("flower", "python", "-c", FLOWER).stdout == "401 True\n"
        assert "beat" in services.run("beat-1", "ls", "/var/tmp").stdout  # noqa: S108
        for name in list(services.running):
            assert services.is_healthy(name), name
            assert services.end(name, "stop") == 0, name
