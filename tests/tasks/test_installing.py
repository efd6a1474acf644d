"""`install` leaves the rest of an application as it was."""

import pickle
import subprocess
import sys
from contextlib import asynccontextmanager, closing

import pytest
from celery import Celery, Task, chord, group, signals
from celery.utils.serialization import get_pickleable_exception
from kombu.exceptions import OperationalError

from outbox_core import DurableTask, install
from outbox_core.common.limits import Limits
from outbox_core.engine.mongo.client import connect
from outbox_core.errors import UnreachableError
from outbox_core.settings import Settings
from outbox_core.tasks import api
from outbox_core.testing import OutboxTest
from tests.tasks.canvas.shop import Shop
from tests.tasks.deployment import published

pytestmark = pytest.mark.promise("T03")

PATCHING = """
from celery import Celery

def patch(owner, name):
    original = owner.send_task
    def send_task(*args, **options):
        return original(*args, **{**options, "headers": {**options.get("headers", {}), name: 1}})
    owner.send_task = send_task

class App(Celery):
    def send_task(self, *args, **options):
        return Celery.send_task(self, *args, **{**options, "headers": {**options.get("headers", {}), "subclass": 1}})

app = App(broker="memory://")
patch(Celery, "class before")
patch(app, "app before")
from outbox_core import install
from outbox_core.testing import OutboxTest
install(app, durable="*")
patch(Celery, "class after")
patch(app, "app after")

@app.task(bind=True)
def show(self):
    print(sorted(self.request.headers))

with OutboxTest(app=app) as kit:
    show.delay()
    kit.run_for("1s")
print(bool(Celery(broker="memory://").send_task("other").id))
"""


@pytest.mark.long
def test_overrides_and_patches_of_send_task_see_durable_calls():
    output = subprocess.run([sys.executable, "-c", PATCHING], capture_output=True, text=True, check=True).stdout
    assert output.splitlines() == [str(["app after", "app before", "class after", "class before", "subclass"]), "True"]


@pytest.fixture
def plain_app():
    app = Celery(broker="memory://", backend="cache+memory://", set_as_current=False)
    with closing(install(app, Settings(), durable="*")):
        published(app)
        yield app


@pytest.mark.parametrize("base", [Task, DurableTask])
def test_own_tasks_have_the_apps_class_and_routers_but_not_their_behaviour(plain_app, base):
    called = []

    class Job(base):
        in_menu = False
        autoretry_for = (Exception,)

        def __call__(self, *args, **kwargs):
            called.append(self.name)
            return self.run(*args, **kwargs)

        def apply_async(self, *args, **options):
            called.append(self.name)
            return super().apply_async(*args, **options)

    plain_app.Task = Job
    plain_app.conf.task_routes = [lambda name, *_, **__: {"value": None, "total": None}[name]]
    with OutboxTest(app=plain_app):
        shop = Shop(plain_app)
        chord([shop.value.si(1)], shop.total.s()).delay()
        shop.work()
    assert (shop.ran("total"), set(called)) == ([[1]], {"value", "total"})
    own = [task for name, task in plain_app.tasks.items() if name.startswith("outbox.")]
    assert {(isinstance(task, Job), task.in_menu) for task in own} == {(True, False)}


@pytest.mark.parametrize("nested", [{}, {"headers": {"trace": "t-1"}}], ids=["plain", "as-tracing-libraries-do"])
def test_a_chords_body_is_called_in_the_context_of_its_members_headers(flows, nested):
    schema = ["acme"]
    context = [nested]
    seen = []

    def tag(headers, **_):
        headers.update(context[0], schema=schema[0])

    def switch(task, **_):
        schema[0] = task.request.get("schema", "public")
        trace = (task.request.headers or {}).get("trace")
        context[0] = {"headers": {"trace": trace}} if trace else {}

    body = flows._task("body", lambda self, _: seen.append((self.request.get("schema"), context[0])))
    signals.before_task_publish.connect(tag)
    signals.task_prerun.connect(switch)
    try:
        chord([flows.value.si(1), flows.value.si(2)], body.s()).delay()
        flows.work()
    finally:
        signals.before_task_publish.disconnect(tag)
        signals.task_prerun.disconnect(switch)
    assert seen == [("acme", nested)]


def test_an_unpickled_chord_is_stored_for_the_current_app(flows, monkeypatch):
    monkeypatch.setattr("celery._state._tls.current_app", flows.app)
    pickled = pickle.dumps(chord([flows.value.si(1), flows.value.si(2)], flows.total.s()))
    pickle.loads(pickled).delay()  # noqa: S301
    flows.work()
    assert flows.ran("total") == [[1, 2]]


def test_a_pickled_chord_can_be_the_body_of_another(flows, monkeypatch):
    app = flows.app
    app.conf.update(accept_content=["pickle"], task_serializer="pickle")
    flows.value.serializer = flows.total.serializer = "pickle"
    monkeypatch.setattr("celery._state._tls.current_app", app)
    second = group(flows.value.si(3), flows.value.si(4))
    (group(flows.value.si(1), flows.value.si(2)) | second | flows.total.s()).delay()
    flows.work()
    assert flows.ran("total") == [[3, 4]]


def test_handlers_for_a_failed_publish_catch_a_call_that_was_not_stored(flows, monkeypatch):
    def fail(*_):
        raise UnreachableError("MongoDB is down")

    monkeypatch.setattr(api, "enqueue_tasks", fail)
    with pytest.raises(OperationalError) as caught:
        flows.value.delay(1)
    assert isinstance(caught.value, UnreachableError)
    assert get_pickleable_exception(caught.value) is caught.value


def test_a_router_may_read_the_previous_tasks_result(flows):
    def route(name, args, *_, **__):
        return {"priority": args[0]} if name == routed.name else None

    routed = flows._task("routed", lambda self, _: self.request.delivery_info["priority"])
    flows.app.conf.task_routes = [route]
    flows.app.amqp.flush_routes()
    flows.app.amqp.router = flows.app.amqp.Router()
    results = [(flows.value.si(3) | routed.s()).delay(), (routed.s() | routed.s()).delay(4)]
    flows.work()
    assert [result.get(timeout=1) for result in results] == [3, 4]


@pytest.mark.parametrize("backend", ["cache+memory://", "outbox"])
def test_results_can_be_pickled(plain_app, backend):
    plain_app.backend_cls = backend
    with OutboxTest(app=plain_app):
        result = Shop(plain_app).value.apply_async((1,), task_id="one", tenant="acme")
        copy = pickle.loads(pickle.dumps(result))  # noqa: S301 - made above
    assert (copy.id, getattr(copy.backend, "tenant", "acme")) == ("one", "acme")


def test_worker_disable_rate_limits_applies(plain_app):
    plain_app.conf.worker_disable_rate_limits = True
    with OutboxTest(app=plain_app) as kit:
        shop = Shop(plain_app)
        task = shop._task("mail", shop._value, rate_limit="1/h")
        for number in range(3):
            task.delay(number)
        kit.run_for("1s")
    assert sorted(shop.ran("value")) == [0, 1, 2]


@pytest.mark.parametrize(
    ("query", "least", "expected"),
    [
        ("", 0, (20, "outbox")),
        ("maxPoolSize=2&appName=web", 0, (2, "web")),
        ("maxPoolSize=2", 20, (20, "outbox")),
        ("minPoolSize=25", 0, (25, "outbox")),
    ],
)
def test_the_urls_pool_size_and_name_apply(query, least, expected):
    with connect(f"mongodb://127.0.0.1:1/?{query}", "outbox", Limits(), least_pool=least).client as client:
        pool = client.options.pool_options
        assert (pool.max_pool_size, pool.appname) == expected


@pytest.mark.skipif(sys.version_info < (3, 14), reason="earlier versions evaluate annotations at once")
def test_annotations_may_use_names_that_only_type_checkers_import(plain_app):
    def refund(amount: Decimal): ...  # noqa: F821 - the point of the test

    task = plain_app.task(refund, name="refund", shared=False)
    with OutboxTest(app=plain_app, bots={"refund_bot": refund}) as kit:
        task.delay(1)
        plain_app.outbox.subscribe("acme", "refunds", "refund", types=["return"], vars={"amount": 1})
        assert len(kit.effects()) == 1


@pytest.mark.skipif(sys.version_info < (3, 14), reason="earlier versions evaluate annotations at once")
def test_a_lifespan_may_use_names_that_only_type_checkers_import(plain_app):
    @asynccontextmanager
    async def lifespan() -> AsyncIterator[str]:  # noqa: F821 - the point of the test
        yield "client"

    async def fetch(self):
        seen.append(self.lifespan)

    seen = []
    install(plain_app, lifespan=lifespan)
    task = plain_app.task(fetch, name="fetch", base=DurableTask, bind=True, shared=False)
    with OutboxTest(app=plain_app) as kit:
        task.delay()
        kit.run_to_the_end()
    assert seen == ["client"]
