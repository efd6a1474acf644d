"""Creates the schema of DBOS, enqueues workflows, and asks PostgreSQL how many have not succeeded."""

from __future__ import annotations

import sqlalchemy
from app import NAME, launch
from dbos import DBOS, DBOSClient

from benchmarks.peers.inside import chunks, take_orders, url

launch(listen=False)
DBOS.destroy()
client = DBOSClient(system_database_url=url(), application_name=NAME)
engine = sqlalchemy.create_engine(sqlalchemy.make_url(url()).set(drivername="postgresql+psycopg"))


def enqueue(first: int, count: int) -> None:
    """Commit them by the thousand."""
    for chunk in chunks(first, count):
        with engine.begin() as connection:
            for number in chunk:
                client.enqueue_in_transaction(connection, {"workflow_name": NAME, "queue_name": NAME}, number)


def unfinished() -> int:
    """Count workflows in any other state."""
    with engine.connect() as connection:
        return connection.scalar(sqlalchemy.text("SELECT count(*) FROM dbos.workflow_status WHERE status <> 'SUCCESS'"))


take_orders(enqueue, unfinished)
