"""MongoDB with roles and TLS, and with shards."""

from contextlib import contextmanager

from pymongo import MongoClient

from outbox_core.dev import EmbeddedMongo
from outbox_core.dev.programs import find_mongod
from tests.stores.authenticated import AuthenticatedMongo
from tests.tasks.deployment import free_ports

REFUSED = {
    "monitor": ["insert board_events", "update trigger_effects", "insert pauses", "find orders"],
    "application": [
        "update board_events",
        "delete board_events",
        "update trigger_cursors",
        "insert runs",
        "delete run_audit",
    ],
    "worker": ["drop board_events", "delete trigger_effects", "update run_audit", "drop runs"],
}


class SecuredMongo(AuthenticatedMongo):
    def _prepare(self):
        files = (f"--{name}={self.folder}/server.pem" for name in ("tlsCertificateKeyFile", "tlsCAFile"))
        return [*super()._prepare(), "--tlsMode=requireTLS", "--tlsAllowConnectionsWithoutCertificates", *files]


class Member(EmbeddedMongo):
    def _prepare(self):
        return [*super()._prepare(), "--configsvr" if self.replica_set == "config" else "--shardsvr"]

    @property
    def address(self):
        return f"{self.replica_set}/127.0.0.1:{self.port}"


@contextmanager
def cluster(site):
    config, *shards = (site.enter(Member(site.folder / name, replica_set=name)) for name in ("config", "one", "two"))
    (port,) = free_ports(1)
    options = ("--configdb", config.address, "--port", port, "--bind_ip", "127.0.0.1", "--nounixsocket")
    site.start(find_mongod().with_name("mongos"), *options, ready="Waiting for connections")
    site.use(f"mongodb://127.0.0.1:{port}/")
    admin = site.database.client.admin
    for shard in shards:
        admin.command("addShard", shard.address)
    admin.command("balancerStop")
    admin.command("enableSharding", "outbox", primaryShard="one")
    yield [site.enter(MongoClient(shard.url)).outbox for shard in shards]
    site.outbox.close()
    site.database.client.close()
    for member in (*shards, config):
        member.kill()
