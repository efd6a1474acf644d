"""A durable call goes to the queue to which plain Celery delivers it."""

import random
from collections import Counter
from contextlib import closing

import pytest
from celery import Celery
from kombu import Connection, Exchange, Queue
from kombu.transport import memory

from outbox_core import DurableTask, InvalidInputError
from outbox_core.dev import EmbeddedRedis
from outbox_core.settings import Settings
from outbox_core.testing import OutboxTest
from tests.harness.apps import installed

CHOICES = {
    "queue": ["main", "us", "eu", "video", "image", "news"],
    "exchange": ["regions", "media", "all", Exchange("regions", "topic")],
    "routing_key": ["us.export", "eu.export", "video", "image", "main.job", "unbound"],
}
PLACES = ("decorator", "annotation", "route", "router", "signature", "call")


@pytest.fixture(autouse=True)
def own_broker(monkeypatch):
    """The in-memory broker's queues and bindings belong to the whole process."""
    monkeypatch.setattr(memory.Transport, "global_state", type(memory.Transport.global_state)())
    monkeypatch.setattr(memory.Channel, "queues", {})


def make_app(default_type="direct", **conf):
    regions, media = Exchange("regions", "topic"), Exchange("media")
    app = Celery("shop", broker="memory://", set_as_current=False)
    app.conf.update(
        task_default_queue="main",
        task_default_exchange=f"main-{default_type}",
        task_default_exchange_type=default_type,
        task_default_routing_key="main.job",
        task_queues=[
            Queue("main"),
            *(Queue(name, regions, f"{name}.#") for name in ("us", "eu")),
            *(Queue(name, media, name) for name in ("video", "image")),
            Queue("news", Exchange("all", "fanout")),
        ],
        **conf,
    )
    return app


def prepare(given, default_type, **options):
    """Return an app, and a function that calls a task with the options that `given` has for each place."""
    routes = [lambda *_, **__: dict(given["router"]) or None, {"job": dict(given["route"])} if given["route"] else {}]
    app = make_app(default_type, task_routes=routes, task_annotations={"job": given["annotation"]})

    @app.task(name="job", shared=False, **given["decorator"], **options)
    def job(): ...

    return app, lambda: job.s().set(**given["signature"]).apply_async(**given["call"])


def queues_in_celery(given, default_type):
    app, call = prepare(given, default_type)
    with closing(app), app.connection_for_write() as connection:
        queues = [queue(connection.default_channel) for queue in app.amqp.queues.values()]
        for queue in queues:
            queue.declare()
        call()
        return [queue.name for queue in queues if queue.purge()]


def stored_queue(given, default_type):
    app, call = prepare(given, default_type, base=DurableTask)
    with installed(app, Settings()), OutboxTest(app=app, bots={}) as test:
        try:
            return test.outbox.task(call().id).task.queue or "main"
        except InvalidInputError:
            return None


@pytest.mark.filterwarnings("ignore::celery.exceptions.CDeprecationWarning")  # For the decorator's options.
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 20))])
def test_every_way_to_route_a_call_agrees_with_celery(seed):
    chance = random.Random(seed)  # noqa: S311 - it must be repeatable
    counts = Counter()
    for _ in range(30):
        given = {
            place: {name: chance.choice(values) for name, values in CHOICES.items() if chance.random() < 0.15}
            for place in PLACES
        }
        default_type = chance.choice(["direct", "topic"])
        delivered = queues_in_celery(given, default_type)
        counts[len(delivered)] += 1
        if delivered:  # Celery loses the others.
            assert [stored_queue(given, default_type)] == delivered, (given, default_type)
    assert counts[1] >= 10


def test_a_key_that_no_queue_is_bound_to_is_refused_although_a_queue_is_named():
    given = {**{place: {} for place in PLACES}, "route": {"queue": "us"}, "call": {"routing_key": "asia.export"}}
    assert (queues_in_celery(given, "direct"), stored_queue(given, "direct")) == ([], None)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:.*task-stays-ordinary")
def test_a_selected_task_is_published_only_if_another_app_has_bound_its_key(tmp_path):
    with EmbeddedRedis(tmp_path) as redis, Connection(redis.url) as connection:
        asia = Queue("asia", Exchange("regions", "topic"), "asia.#")(connection.default_channel)
        asia.declare()
        app = make_app(broker_url=redis.url, task_routes={"job": {"queue": "us"}})

        @app.task(name="job", shared=False)
        def job(): ...

        with installed(app, Settings(), durable=["job"]), OutboxTest(app=app, bots={}):
            with pytest.raises(InvalidInputError, match=r"task job: .* routes 'ue\.export' to 0 of the queues"):
                job.apply_async(routing_key="ue.export")
            job.apply_async(routing_key="asia.export")
        assert asia.purge() == 1


@pytest.mark.parametrize(
    ("options", "queue"),
    [({}, "eu"), ({"routing_key": "us.again"}, "us"), ({"queue": "video"}, "video")],
)
def test_a_retry_stays_in_its_queue_unless_it_is_given_a_route(options, queue):
    app = make_app(task_routes={"job": {"queue": "us", "routing_key": "us.export"}})

    @app.task(name="job", base=DurableTask, bind=True, shared=False)
    def job(self):
        if not self.request.retries:
            raise self.retry(countdown=1, **options)
        queues.append(self.request.delivery_info["routing_key"])

    queues = []
    with installed(app, Settings()), OutboxTest(app=app, bots={}) as test:
        job.apply_async(routing_key="eu.export")
        test.run_to_the_end()
    assert queues == [queue]
