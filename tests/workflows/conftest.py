"""Fixtures that several files of this folder share."""

from types import SimpleNamespace

import pytest
from pymongo import AsyncMongoClient, MongoClient

from tests.tasks.conftest import app, cli, deploy, echo, flows, kit, later, timed, work  # noqa: F401 - fixtures


@pytest.fixture
def shop(flows, mongo_server, database_name):  # noqa: F811
    """`shop.run` awaits `flow(self, client)` in a task. `shop.write` is a body that inserts a row and calls a task."""
    name = f"{database_name}_shop"
    bodies = []

    async def write(session):
        bodies.append(session)
        await session.client[name].rows.insert_one({}, session=session)
        await flows.value.adelay("receipt")
        return len(bodies)

    def task(flow, url=mongo_server.url, **options):
        @flows.app.task(name="bill", bind=True, **options)
        async def bill(self):
            async with AsyncMongoClient(url, appname="shop") as client:
                return await flow(self, client)

        return bill

    def run(flow, **options):
        result = task(flow, **options).delay()
        flows.work()
        return result

    with MongoClient(mongo_server.url) as admin:
        rows = admin[name].create_collection("rows")
        yield SimpleNamespace(
            admin=admin,
            rows=rows,
            bodies=bodies,
            write=write,
            task=task,
            run=run,
            committed=lambda: (rows.count_documents({}), len(flows.ran("value"))),
        )
        admin.drop_database(name)
