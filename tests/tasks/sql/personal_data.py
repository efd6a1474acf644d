"""Tasks that pass a text through each feature, and a search for it in every server."""

import os
import zlib

import psycopg
from celery import chain, chord, group
from redis import Redis

from outbox_core import Batch, Match

LARGE = 30_000


def define(app):  # noqa: C901 - one function for each task
    def task(**options):
        return lambda function: app.task(function, name=f"data.{function.__name__}", bind=True, shared=False, **options)

    @task()
    def echo(_task, *values):
        return values

    @task()
    def fail(_task, text):
        raise ValueError(text)

    @task(unique_key=str, debounce=0.5)
    def unique(_task, text):
        return text

    @task(batch=Batch(size=2, wait=1))
    def batched(_task, calls):
        for call in calls:
            echo.delay(*call.args)

    def both(text, first=echo):
        return [first.s(text), echo.s(text)]

    def in_postgres(current, text):
        with psycopg.connect(os.environ["OUTBOX_POSTGRES_URL"]) as connection:
            app.outbox.run_once("once", lambda: text, session=connection)
            for _ in range(2):
                unique.apply_async([f"{text} {current.request.id}"], session=connection)

    uses = {
        "chain": lambda _, text: (echo.s(text) | echo.s() | echo.s()).delay(),
        "failed chain": lambda _, text: chain(echo.s(text), fail.s(), *(echo.s() for _ in range(25))).delay(),
        "chord": lambda _, text: (chord(both(text), echo.s()) | echo.s()).delay(),
        "failed chord": lambda _, text: (chord(both(text, fail), echo.s()) | echo.s()).delay(),
        "steps": lambda current, text: current.step.call("call", group(both(current.step.run("run", str, text)))),
        "replace": lambda current, text: current.replace(echo.s(text) | echo.s() | echo.s()),
        "replace with a group": lambda current, text: current.replace(group(both(text))),
        "failed replacement": lambda current, text: current.replace(fail.s(text) | echo.s()),
        "merge": lambda _, text: [unique.delay(text) for _ in range(2)],
        "large": lambda _, text: echo.delay(text * LARGE),
        "batch": lambda _, text: [batched.delay(text) for _ in range(2)],
        "postgres": in_postgres,
        "event": lambda _, text: app.outbox.publish("copied", {"text": text}),
    }

    @task()
    def use(current, name, text):
        uses[name](current, text)
        return text

    @task()
    def start(_task, text):
        for name in uses:
            use.delay(name, text)
        return text

    @task()
    def outer(_task, text):
        return start.delay(text[::-1]).id

    @task(on=Match(types=["joined"]))
    def joined(_task, event):
        return start.delay(event["data"]["text"]).id, event

    @task(on=Match(types=["copied"]))
    def copied(_task, event):
        return event


def holding(text, database, admin, *redis_urls):
    """Return the records that contain a text, by collection, table or Redis server."""
    records = {
        name: [repr((one, name == "chunks" and zlib.decompress(one["data"]))) for one in database[name].find()]
        for name in database.list_collection_names()
    }
    for (table,) in admin.execute("SELECT tablename FROM pg_tables WHERE schemaname = 'outbox'").fetchall():
        records[f"outbox.{table}"] = list(map(repr, admin.execute(f"TABLE outbox.{table}")))
    for url in redis_urls:
        with Redis.from_url(url) as redis:
            redis.config_set("rdbcompression", "no")
            records[url] = sorted(repr((key, redis.dump(key))) for key in redis.scan_iter())
    return {name: found for name, some in records.items() if (found := [one for one in some if text in one])}
