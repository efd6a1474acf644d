"""The servers of one run."""

import os
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

import pytest

from outbox_core.dev import EmbeddedMongo, EmbeddedRedis, Supervisor
from tests.cluster.replica_set import ReplicaSet
from tests.observers.postgres.deployment import postgres_server
from tests.tasks.deployment import Deployment

BROKERS = ("redis", "rabbitmq")


class MissingBrokerError(Exception):
    """The broker is not installed."""


@dataclass(frozen=True, kw_only=True)
class Servers:
    broker_url: str
    postgres_url: str
    mongo_url: str
    mongo_ports: list
    replica_set: ReplicaSet | None


class _RabbitStarter(Deployment):
    """Starts RabbitMQ as the tests of tasks do, without their other servers and their app."""

    def __init__(self, folder, supervisor):
        self.folder = folder
        self.supervisor = supervisor
        self.environment = dict(os.environ)

    def url(self):
        try:
            return self._rabbit()
        except pytest.skip.Exception as absent:
            raise MissingBrokerError(absent.msg) from None


@contextmanager
def running_servers(folder, broker, *, replicated):
    """MongoDB has three members only if it is `replicated`, because they take much of a small machine."""
    with ExitStack() as stack:
        if broker == "redis":
            broker_url = stack.enter_context(EmbeddedRedis(folder / "broker")).url
        else:
            supervisor = stack.enter_context(Supervisor())
            stack.callback(supervisor.kill_all)
            broker_url = _RabbitStarter(folder, supervisor).url()
        mongo = stack.enter_context((ReplicaSet if replicated else EmbeddedMongo)(folder / "mongo"))
        yield Servers(
            broker_url=broker_url,
            postgres_url=stack.enter_context(postgres_server()).url,
            mongo_url=mongo.url,
            mongo_ports=[member.proxy.port for member in mongo.members] if replicated else [mongo.port],
            replica_set=mongo if replicated else None,
        )
