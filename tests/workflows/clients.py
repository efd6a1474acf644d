"""Tasks for real workers, which call client libraries under a time limit and then use the same client again."""

import os
from contextlib import closing, contextmanager
from functools import partial

from celery.exceptions import SoftTimeLimitExceeded

from outbox_core import install

LIMIT_S = 0.5
SLEEP = "SELECT 1 FROM pg_sleep({})"


# Each client yields a function that waits in its server for some seconds, and then returns 1.


@contextmanager
def with_requests(urls):
    import requests  # noqa: PLC0415 - after gevent's patches, and only in the worker

    with requests.Session() as session:
        session.trust_env = False
        yield lambda seconds: session.get(f"{urls['http']}/{seconds}").json()


@contextmanager
def with_httpx(urls):
    import httpx  # noqa: PLC0415 - as above

    with httpx.Client(trust_env=False, timeout=None) as client:  # noqa: S113 - the step has the limit
        yield lambda seconds: client.get(f"{urls['http']}/{seconds}").json()


@contextmanager
def with_boto3(urls):
    import boto3  # noqa: PLC0415 - as above
    from botocore.config import Config  # noqa: PLC0415 - as above

    login = {"aws_access_key_id": "test", "aws_secret_access_key": "test", "region_name": "us-east-1"}
    with closing(boto3.client("s3", endpoint_url=urls["http"], config=Config(proxies={}), **login)) as s3:
        yield lambda seconds: int(s3.get_object(Bucket="files", Key=str(seconds))["Body"].read())


@contextmanager
def with_redis(urls):
    import redis  # noqa: PLC0415 - as above

    with redis.Redis.from_url(urls["redis"], socket_timeout=None) as client:
        yield lambda seconds: client.blpop(["empty"], seconds) if seconds else int(client.echo("1"))


@contextmanager
def with_pymongo(urls):
    from pymongo import MongoClient  # noqa: PLC0415 - as above

    with MongoClient(urls["mongo"]) as client:
        rows = client[os.environ["OUTBOX_MONGO_DB"]]["rows"]
        yield lambda seconds: rows.find_one({"$where": f"sleep({seconds * 1000}) || true"})["_id"]


@contextmanager
def with_pymongo_finding_server(urls):
    from pymongo import MongoClient  # noqa: PLC0415 - as above

    with MongoClient(urls["mongo"], replicaSet="other") as lost, with_pymongo(urls) as call:
        yield lambda seconds: lost.admin.command("ping") if seconds else call(0)


@contextmanager
def with_psycopg(urls):
    import psycopg  # noqa: PLC0415 - as above

    with psycopg.connect(urls["postgres"], autocommit=True) as connection:
        yield lambda seconds: connection.execute(SLEEP.format(seconds)).fetchone()[0]


@contextmanager
def with_django(_urls):
    from django.db import connection  # noqa: PLC0415 - as above

    def call(seconds):
        with connection.cursor() as cursor:
            cursor.execute(SLEEP.format(seconds))
            return cursor.fetchone()[0]

    yield call


@contextmanager
def with_django_atomic(urls):
    from django.db import transaction  # noqa: PLC0415 - as above

    with with_django(urls) as call:
        yield transaction.atomic()(call)


@contextmanager
def with_sqlalchemy(urls):
    from sqlalchemy import create_engine, orm, text  # noqa: PLC0415 - as above

    engine = create_engine(urls["postgres"].replace("postgresql:", "postgresql+psycopg:"), pool_size=1, max_overflow=0)
    session = orm.Session(engine)

    def call(seconds):
        with session.begin():
            return session.scalar(text(SLEEP.format(seconds)))

    yield call
    engine.dispose()


CLIENTS = {name.removeprefix("with_"): client for name, client in globals().items() if name.startswith("with_")}


def until_cancelled(task, call, seconds=0):
    while not task.is_cancelled:
        call(seconds)


def configure_django(port):
    from django.conf import settings  # noqa: PLC0415 - as above

    database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "postgres"}
    settings.configure(DATABASES={"default": {**database, "HOST": "127.0.0.1", "PORT": port}})


def register(app):
    install(app)

    @app.task(name="use_client", bind=True, shared=False)
    def use_client(self, name, urls, *, looks=False, limit_s=LIMIT_S):
        with CLIENTS[name](urls) as call:
            self.step.run("connect", lambda: call(0))
            slow = partial(until_cancelled, self, call) if looks else partial(call, 25)
            try:
                self.step.using(soft_time_limit=limit_s).run("slow", lambda: slow())  # noqa: PLW0108 - no arguments to compare
            except SoftTimeLimitExceeded:
                return self.step.run("again", lambda: call(0))
        return "not interrupted"

    @app.task(name="use_client_async", bind=True, shared=False)
    async def use_client_async(self, name, urls):
        with CLIENTS[name](urls) as call:
            seconds = 0
            # With Django, some pools run the function in their main thread, where the limit interrupts it. SQLAlchemy's
            # session survives that only during a query, as on plain Celery, so the limit must end during one.
            if name == "sqlalchemy":
                await self.step.run("connect", lambda: call(0))
                seconds = 4 * LIMIT_S
            try:
                await self.step.using(soft_time_limit=LIMIT_S).run("slow", lambda: until_cancelled(self, call, seconds))
            except SoftTimeLimitExceeded:
                return await self.step.run("again", lambda: call(0))
        return "not interrupted"
