"""Tasks for real workers, which wait in a PostgreSQL query."""

from outbox_core import Batch, install


def query(url):
    import psycopg  # noqa: PLC0415 - a task may import it after its time limit has begun

    with psycopg.connect(url) as connection:
        connection.execute("SELECT pg_sleep(120)")


def query_in_batch(calls):
    query(*calls[0].args)


def register(app):
    install(app)
    app.task(name="query", shared=False)(query)
    app.task(name="batch", shared=False, batch=Batch(wait=0), time_limit=2)(query_in_batch)
