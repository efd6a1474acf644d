"""Databases whose schema is built once, for one deployment of real workers after another."""

import uuid
from contextlib import contextmanager

from tests.harness.on_mongo import MongoDatabases
from tests.leaks import kept_for_the_session


class PreparedDatabases:
    """Lends empty databases that have the schema, because building it takes over a second of CPU time."""

    def __init__(self, url):
        self._url = url
        self._unused = []

    @contextmanager
    def borrowed(self):
        """Yield the name of a database that nothing else uses.

        It is dropped instead of reused if the block has changed its schema, or has left a write that can still happen.
        """
        prepared = self._unused.pop() if self._unused else self._build()
        database = prepared.empty()
        collections = database.list_collection_names()
        schema = _schema_of(database, collections)
        try:
            yield database.name
        finally:
            if _may_be_written(database) or _schema_of(database, collections) != schema:
                _abort_transactions(database.client)
                prepared.close()
            else:
                self._unused.append(prepared)

    def close(self):
        while self._unused:
            self._unused.pop().close()

    def _build(self):
        with kept_for_the_session():
            return MongoDatabases(self._url, f"test_{uuid.uuid4().hex}")


def _schema_of(database, collections):
    """Return the options and indexes of these collections, and the record of the applied steps."""
    catalog = [
        {"$listCatalog": {}},
        {"$match": {"db": database.name, "name": {"$in": collections}}},
        {"$project": {"name": 1, "md.options": 1, "md.indexes.spec": 1}},
        {"$sort": {"name": 1}},
    ]
    return list(database.client.admin.aggregate(catalog)), list(database["schema_versions"].find().sort("_id"))


def _abort_transactions(client):
    """The transaction of a killed worker would keep the database from being dropped for up to 90 seconds."""
    operations = [{"$currentOp": {"allUsers": True}}, {"$match": {"transaction": {"$exists": True}}}]
    for operation in list(client.admin.aggregate(operations)):
        client.admin.command("killSessions", [operation["lsid"]], codec_options=client.codec_options)


def _may_be_written(database):
    """Return whether a command on the database still runs, or a transaction is open, as after a worker was killed.

    The server does not say which database an idle transaction has used. A change stream's `getmore` only reads.
    """
    running = {"ns": {"$regex": rf"^{database.name}\."}, "active": True, "op": {"$ne": "getmore"}}
    operations = [
        {"$currentOp": {"allUsers": True}},
        {"$match": {"$or": [running, {"transaction": {"$exists": True}}]}},
    ]
    return bool(list(database.client.admin.aggregate(operations)))
