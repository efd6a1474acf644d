from contextlib import ExitStack

import pytest
from pymongo import MongoClient
from pymongo.errors import ServerSelectionTimeoutError

from outbox_core.dev import EmbeddedMongo
from tests.deploy.mongo_servers import REFUSED, SecuredMongo, cluster
from tests.deploy.site import Site


@pytest.fixture
def site(tmp_path, redis_server):
    with ExitStack() as stack:
        yield Site(tmp_path, stack, redis_server)


@pytest.fixture
def urls(site):
    folder = site.folder / "mongo"
    with EmbeddedMongo(folder) as mongo, MongoClient(mongo.url) as client:
        client.admin.command({"createUser": "root", "pwd": "secret", "roles": ["root"]})
    request = "req -x509 -newkey rsa:2048 -nodes -subj /CN=test -addext subjectAltName=IP:127.0.0.1 -keyout -"
    (folder / "server.pem").write_text(site.run("openssl", *request.split()).stdout)
    url = site.enter(SecuredMongo(folder)).url
    with MongoClient(url, timeoutMS=500) as plain, pytest.raises(ServerSelectionTimeoutError):
        plain.admin.command("ping")
    urls = {
        user: url.replace("//", f"//{user}:secret@") + f"&tls=true&tlsCAFile={folder}/server.pem"
        for user in ("root", "schema", *REFUSED)
    }
    site.use(urls["root"])
    roles = ["userAdminAnyDatabase", {"role": "readWrite", "db": "outbox"}]
    site.database.client.admin.command({"createUser": "schema", "pwd": "secret", "roles": roles})
    for _ in range(2):
        site.run("outbox", "schema", "--roles", OUTBOX_MONGO_URL=urls["schema"])
    admin, own = (
        site.database.client.admin,
        {"resource": {"db": "outbox", "collection": "counted"}, "actions": ["insert"]},
    )
    site.database.create_collection("counted")
    admin.command("createRole", "shop", privileges=[own], roles=[])
    for user in REFUSED:
        admin.command({"createUser": user, "pwd": "secret", "roles": [f"outbox-{user}", "shop"]})
    return urls


@pytest.fixture
def shards(site):
    with cluster(site) as databases:
        if site.database.client.server_info()["versionArray"] < [8]:
            pytest.skip("--shard needs MongoDB 8.0")
        yield databases
