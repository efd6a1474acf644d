"""Applications as they are: their base classes, serializers, options, queues and folders."""

import json
import subprocess
import sys
import threading
from contextlib import closing
from datetime import timedelta
from decimal import Decimal
from fractions import Fraction

import pytest
from celery import Celery, Task, bootsteps, chord
from celery.app.control import Control
from celery.worker.worker import WorkController
from click.testing import CliRunner
from kombu import Exchange, Queue, binding, serialization
from pydantic import BaseModel
from pymongo import MongoClient

from outbox_core import ConfigurationError, DurableTask, InvalidInputError, TransientError, install
from outbox_core.cli import outbox as command
from outbox_core.common.limits import Limits
from outbox_core.dev import Supervisor, find_mongod
from outbox_core.dev.programs import runnable
from outbox_core.dev.servers import port_is_open
from outbox_core.settings import Settings
from outbox_core.tasks.revoking.control import DurableControl
from outbox_core.testing import OutboxTest
from tests.tasks.deployment import free_ports

pytestmark = pytest.mark.promise("T03")


class Own(Task):
    """Overrides everything, and calls up only where it must."""

    def __init__(self):
        self.tenant = "its own"

    def __call__(self, *args, **kwargs):
        return ["called", self.run(*args, **kwargs), self.tenant]

    def apply_async(self, args=None, kwargs=None, **options):
        return super().apply_async([*args, "sent"], kwargs, **options)


def arguments(*args):
    return list(args)


@pytest.fixture
def plain_app():
    return Celery("shop", broker="memory://", set_as_current=False)


@pytest.mark.parametrize("defined", ["before", "after"])
def test_patterns_make_tasks_durable_whatever_their_base(plain_app, defined):
    class ByHand(Task):
        name = "shop.by_hand"

        async def run(self, fails):
            if fails > self.request.retries:
                raise OSError("down")
            return "by hand"

    if defined == "after":
        install(plain_app, durable=["shop.*"])
    own = plain_app.task(arguments, name="shop.own", base=Own, shared=False, lazy=False)
    by_hand = plain_app.register_task(ByHand(), autoretry_for=(OSError,))
    other = plain_app.task(arguments, name="mail.other", shared=False)
    install(plain_app, durable="shop.*")
    with OutboxTest(app=plain_app, bots={}) as test:
        results = [own.delay(1), by_hand.delay(1)]
        other.delay()
        test.run_to_the_end()
        assert [result.get(1) for result in results] == [["called", [1, "sent"], "its own"], "by hand"]
        assert [(one.bot_id, one.claims) for one in test.effects()] == [("shop.own", 1), ("shop.by_hand", 2)]


def test_a_star_leaves_celerys_own_tasks_alone_and_a_wrong_pattern_is_refused(plain_app):
    install(plain_app, durable="*")
    plain_app.task(arguments, name="any", shared=False)
    assert isinstance(plain_app.tasks["any"], DurableTask)
    assert not isinstance(plain_app.tasks["celery.backend_cleanup"], DurableTask)
    for wrong in (True, [""], [arguments]):
        with pytest.raises(ConfigurationError, match="names or patterns"):
            install(plain_app, durable=wrong)


def test_a_durable_base_with_its_own_init_runs_once(app, kit):
    task = app.task(name="own", base=type("Base", (Own, DurableTask), {}))(lambda *args: list(args))
    result = task.delay()
    assert [(one.state, one.claims) for one in kit.run_to_the_end()] == [("done", 1)]
    assert result.get(1) == ["called", ["sent"], "its own"]


class Order(BaseModel):
    total: Decimal


@pytest.mark.parametrize("bind", [False, True])
def test_an_async_task_returns_its_pydantic_model_as_a_dict(app, kit, bind):
    async def double(*_self, order: Order) -> Order:
        return Order(total=2 * order.total)

    result = app.task(name="double", pydantic=True, bind=bind)(double).delay(order={"total": "1.5"})
    kit.run_to_the_end()
    assert result.get(1) == {"total": "3.0"}


class OwnControl(Control):
    pass


@pytest.mark.parametrize("used", [False, True])
@pytest.mark.parametrize("own", [None, Control, OwnControl])
def test_the_apps_control_stores_revocations_and_keeps_its_own_class(own, used):
    app = Celery("shop", broker="memory://", control=own, set_as_current=False)
    earlier = app.control if used else None
    install(app)
    assert app.control.revoke.__func__ is DurableControl.revoke
    assert isinstance(app.control, own or Control)
    assert (app.control is earlier) == used


def test_a_copy_of_the_app_may_use_its_control_before_the_outbox_is_attached(plain_app):
    """A spawned pool process unpickles the app, and imports its task modules first."""
    install(plain_app)
    copy = Celery("shop", broker="memory://", control=plain_app.control_cls, set_as_current=False)
    earlier = copy.control
    install(copy)
    assert copy.control is earlier
    assert isinstance(earlier, DurableControl)


@pytest.mark.long
def test_install_beside_a_running_worker_raises(plain_app):
    started, finish = threading.Event(), threading.Event()
    worker = WorkController.__new__(WorkController)
    worker.app = plain_app
    plain_app.loader.init_worker()  # As its constructor does, which would also change this process's state.
    worker.blueprint = bootsteps.Blueprint(on_start=lambda: (started.set(), finish.wait(30)))
    worker.steps = []
    thread = threading.Thread(target=worker.start)
    thread.start()
    try:
        assert started.wait(30)
        with pytest.raises(ConfigurationError, match="before the app's worker starts"):
            install(plain_app)
    finally:
        finish.set()
        thread.join()
    worker.blueprint.stop(worker)
    install(plain_app)


def test_install_searches_no_memory_for_the_worker_of_an_app_that_has_had_none(plain_app, monkeypatch):
    WorkController.Blueprint().claim_steps()  # As another app's worker does.
    monkeypatch.delattr("gc.get_objects")
    assert install(plain_app) is plain_app.outbox


@pytest.fixture
def secret():
    """A serializer that stands for an encrypting one: its output does not contain the arguments' text."""
    serialization.register(
        "secret",
        lambda body: bytes(byte ^ 0x55 for byte in json.dumps(body).encode()),
        lambda data: json.loads(bytes(byte ^ 0x55 for byte in data)),
        content_type="application/x-secret",
        content_encoding="binary",
    )
    yield "secret"
    serialization.unregister("secret")


def test_pickled_arguments_arrive_and_follow_a_chain(app, work, monkeypatch):
    monkeypatch.setattr("celery._state._tls.current_app", app)  # As in a worker. A pickled signature has no app.
    app.conf.update(task_serializer="pickle", result_serializer="pickle", accept_content=["pickle"])
    add = app.task(name="add")(lambda x, y: x + y)
    text = app.task(name="text")(lambda values: str(sum(values)))
    result = chord([add.s(Fraction(1, 3), 1) | add.s(Fraction(1, 3)), add.s(0, 1)], text.s()).delay()
    work()
    assert result.get(1) == "8/3"


@pytest.mark.parametrize(("serializer", "accepted"), [("pickle", "json"), ("json", "secret")])
@pytest.mark.usefixtures("secret")
def test_a_format_that_is_not_accepted_is_kept_as_a_dead_letter(app, kit, serializer, accepted):
    app.conf.accept_content = [accepted]
    echo = app.task(name="echo", serializer=accepted)(lambda *args: list(args))
    result = echo.apply_async((1,), serializer=serializer)
    (effect,) = kit.run_to_the_end()
    assert (effect.dead, "Refusing to deserialize" in effect.error) == (True, True)
    app.conf.accept_content = [serializer]
    kit.outbox.replay_letters(effect.effect_id, by="ann", why="accepted now")
    kit.run_to_the_end()
    assert result.get(1) == [1]


def test_encrypted_arguments_and_results_are_stored_nowhere_in_clear(app, work, mongo_harness, secret):
    app.conf.update(task_serializer=secret, result_serializer=secret, accept_content=[secret])
    echo = app.task(name="echo")(lambda *args: list(args))
    result = chord([echo.s("card-1") | echo.s("card-2")], echo.s("card-3")).delay()
    work()
    assert result.get(1) == [[[["card-1"], "card-2"]], "card-3"]
    assert "card-" not in repr([mongo_harness.raw(name) for name in ("trigger_effects", "chords")])


def test_the_command_line_decodes_only_json_and_honours_argsrepr(app, work, monkeypatch):
    monkeypatch.setenv("OUTBOX_MONGO_URL", app.outbox.settings.mongo_url.get_secret_value())
    monkeypatch.setenv("OUTBOX_MONGO_DB", app.outbox.settings.mongo_db)
    fail = app.task(name="fail")(lambda _card: 1 / 0)
    fail.apply_async(("card-1",), task_id="hidden", argsrepr="(***)")
    fail.apply_async(("card-2",), task_id="pickled", serializer="pickle")
    work()
    monkeypatch.setattr(serialization, "loads", None)
    for task_id, shown in (("hidden", "(***)"), ("pickled", "application/x-python-serialize")):
        for words in (["effects", "show", "--tenant=default"], ["dead", "show"]):
            done = CliRunner().invoke(command, [*words, f"default|#task|{task_id}", "--json"])
            assert (done.exit_code, shown in done.output, "card-" in done.output) == (0, True, False)


def test_unknown_options_become_properties(app, kit):
    task = app.task(name="properties", bind=True)(lambda self: self.request.properties)
    result = task.apply_async(MessageGroupId="a", app_id="shop", mandatory=True)
    kit.run_to_the_end()
    usual = {"correlation_id": result.id, "priority": 0, "reply_to": app.thread_oid}
    assert result.get(1) == {"MessageGroupId": "a", "app_id": "shop", **usual}


FEEDS = Exchange("feeds", "topic")


@pytest.mark.parametrize(
    ("options", "queue"),
    [
        ({"exchange": "feeds", "routing_key": "feed.import.rss"}, "imports"),
        ({"exchange": FEEDS, "routing_key": "feed.import"}, "imports"),
        ({"exchange": "media", "routing_key": "video"}, "media"),
        ({"routing_key": "ignored.by.a.direct.exchange"}, "celery"),
        ({"queue": "media", "routing_key": "other"}, "media"),
        ({"exchange": "feeds", "routing_key": "feed.import.all"}, "to 2 of the queues"),
    ],
)
def test_an_exchange_and_routing_key_choose_one_queue(plain_app, options, queue):
    plain_app.conf.task_queues = [
        Queue("celery"),
        Queue("imports", FEEDS, "feed.import.#"),
        Queue("everything", FEEDS, "*.*.all"),
        Queue("media", [binding(Exchange("media"), key) for key in ("image", "video")]),
    ]
    install(plain_app)
    task = plain_app.task(arguments, name="task", base=DurableTask, shared=False)
    with OutboxTest(app=plain_app, bots={}) as test:
        if queue and " " in queue:
            with pytest.raises(InvalidInputError, match=queue):
                task.apply_async(**options)
            return
        task.apply_async(**options)
        assert test.outbox.effect(test.effect().effect_id)["queue"] == queue


def test_an_app_without_the_default_queue_and_with_several_brokers(plain_app):
    plain_app.conf.update(
        broker_url=["redis://127.0.0.1:1", "redis://127.0.0.1:2"],
        task_queues=[Queue("mail")],
        task_create_missing_queues=False,
        task_routes={"*": {"queue": "mail"}},
    )
    install(plain_app, durable="*")
    task = plain_app.task(arguments, name="task", shared=False)
    with OutboxTest(app=plain_app, bots={}) as test:
        task.apply_async(priority=3)
        stored = test.outbox.effect(test.effect().effect_id)
        assert (stored["queue"], stored["rank"]) == ("mail", 3)
        assert [effect.delivered for effect in test.run_to_the_end()] == [True]


def test_a_process_that_has_not_imported_a_task_stores_its_call(app, echo, work, mongo_server):
    sender = Celery("sender", broker="memory://", set_as_current=False)
    with closing(install(sender, app.outbox.settings)), MongoClient(mongo_server.url) as client:
        results = [sender.send_task("echo", (1,), durable=True), sender.signature("echo", (2,), durable=True).delay()]
        with client.start_session() as session, session.start_transaction():
            results.append(sender.send_task("echo", (3,), session=session))
        install(sender, durable="ec*")
        results.append(sender.send_task("echo", (4,)))
    work()
    assert [echo.AsyncResult(result.id).get(1) for result in results] == [[1], [2], [3], [4]]


def test_a_result_says_whether_its_id_was_stored_already(app, echo, mongo_server):
    results = [echo.delay(), echo.apply_async(task_id="a"), echo.apply_async(task_id="a")]
    with MongoClient(mongo_server.url) as client, client.start_session() as session, session.start_transaction():
        results += [echo.apply_async(task_id=task_id, session=session) for task_id in "ab"]
    with app.outbox.batch():
        results.append(echo.apply_async(task_id="a"))
    assert [result.duplicate for result in results] == [False, False, True, True, False, True]


@pytest.mark.long
def test_an_applications_own_tasks_folder_is_not_hidden(tmp_path):
    (tmp_path / "tasks").mkdir()
    (tmp_path / "tasks" / "beat.py").write_text("OWN = True")
    program = "import sys, tasks.beat; print(tasks.beat.OWN, 'celery' in sys.modules); print(tasks.app.main)"
    done = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["True", "False", "outbox"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("options", "query", "error", "advice"),
    [
        ([], "", ConfigurationError, r"--replSet rs0 and run rs\.initiate"),
        ([], "replicaSet=rs0", TransientError, "started with --replSet"),
        (["--replSet", "rs0"], "replicaSet=rs0", TransientError, r"run rs\.initiate"),
    ],
)
def test_a_call_on_a_standalone_mongod_says_how_to_make_it_a_replica_set(tmp_path, options, query, error, advice):
    (port,) = free_ports(1)
    argv = [
        str(runnable(find_mongod(), tmp_path)),
        "--dbpath",
        str(tmp_path),
        "--bind_ip",
        "127.0.0.1",
        "--port",
        str(port),
        "--nounixsocket",
        *options,
    ]
    app = Celery("standalone", broker="memory://", set_as_current=False)
    limits = Limits(op_timeout=timedelta(seconds=2), gap_grace=timedelta(seconds=3))
    settings = Settings(mongo_url=f"mongodb://127.0.0.1:{port}/?{query}", limits=limits)
    with Supervisor() as supervisor, closing(install(app, settings)):
        server = supervisor.spawn("mongod", argv, log=tmp_path / "mongod.log")
        server.await_ready(lambda: port_is_open(port), timedelta(minutes=1))
        with pytest.raises(error, match=advice):
            app.send_task("anything", durable=True)
