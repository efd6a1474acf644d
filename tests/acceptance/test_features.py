"""Each feature once on two real workers with default limits, under unusual MongoDB options or without a broker."""

import json
import threading
from contextlib import ExitStack

import psycopg
import pytest
from celery import chord

from outbox_core import Match
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from tests.acceptance import features, writers
from tests.observers.postgres.deployment import postgres_server
from tests.tasks.deployment import deployment
from tests.waiting import wait_until
from tests.webhook.receiver import SECRET, Receiver

pytestmark = pytest.mark.quick

OPERATOR = {"by": "ann", "why": "test"}
WITHIN_S = 40
URL_OPTIONS = [
    pytest.param(
        "readPreference=secondaryPreferred&readConcernLevel=available&w=1&journal=false&retryWrites=false",
        id="weaker",
    ),
    # The replica set has no secondary, so a read that follows this URL fails.
    pytest.param(
        "readPreference=secondary&readPreferenceTags=site:none&maxStalenessSeconds=90&readConcernLevel=linearizable&w=5",
        id="unsatisfiable",
        marks=pytest.mark.long,
    ),
    pytest.param(
        "directConnection=true&maxPoolSize=1&compressors=zlib&w=0&retryReads=false&timeoutMS=1"
        "&uuidRepresentation=javaLegacy&tz_aware=false&datetime_conversion=DATETIME_MS",
        id="driver",
        marks=pytest.mark.long,
    ),
    pytest.param("", id="no broker", marks=pytest.mark.long),
]


@pytest.fixture(scope="module")
def postgres():
    with postgres_server() as server:
        yield server


@pytest.fixture(scope="module", params=URL_OPTIONS)
def shop(request, tmp_path_factory, mongo_server, postgres):
    folder = tmp_path_factory.mktemp("features")
    with psycopg.connect(postgres.url, autocommit=True) as connection:
        connection.execute("DROP SCHEMA IF EXISTS outbox CASCADE")
    options = {"url_options": request.param} if request.param else {"broker": "outbox://"}
    with deployment(folder, mongo_server, backend="outbox", postgres_url=postgres.url, **options) as shop:
        shop.use_default_limits()
        features.register(shop.app)
        with (folder / "tasks.py").open("a") as module:
            module.write("from tests.acceptance import features\nfeatures.register(app)\n")
        handlers = "tests.acceptance.bots,tests.acceptance.observers,outbox_core.webhook"
        shop.environment |= {"OUTBOX_BOTS": handlers, "OUTBOX_TEST_FOLDER": str(folder)}
        shop.environment["OUTBOX_WEBHOOK_SECRETS"] = json.dumps({"shop": SECRET})
        shop.environment["OUTBOX_WEBHOOK_ALLOW_PRIVATE"] = "127.0.0.1"
        shop.worker("-nforked")
        shop.fresh = True
        shop.worker("-nfresh")
        yield shop


def values(results):
    return [result.get(WITHIN_S) for result in results]


def test_calls_of_two_tenants_with_a_countdown(shop):
    results = [shop.add.delay(1, 2), shop.add.apply_async((2, 2), tenant="acme", countdown=0.1)]
    assert values(results) == [3, 4]


def test_a_unique_call_and_the_calls_behind_it(shop):
    outbox = shop.app.outbox
    outbox.pause_tasks(tenant="paused", **OPERATOR)
    results = [shop.unique.apply_async(("page",), tenant="paused") for _ in range(2)]
    results += [shop.add.apply_async((1, 2), tenant="paused")]
    outbox.resume_tasks(tenant="paused", **OPERATOR)
    assert values(results) == ["page", "page", 3]


def test_a_call_in_a_mongodb_transaction(shop):
    with shop.database.client.start_session() as session, session.start_transaction():
        result = shop.add.apply_async((1, 2), session=session)
    assert result.get(WITHIN_S) == 3


def test_calls_in_sql_transactions(shop, postgres):
    with psycopg.connect(postgres.url) as connection, connection.transaction(), shop.app.outbox.using(connection):
        with connection.transaction(force_rollback=True):
            undone = shop.add.delay(0, 0)
        single = shop.add.delay(1, 2)
        body = chord([shop.add.s(1, 1), shop.add.s(2, 2)], shop.add.s([0])).delay()
    assert values([single, body]) == [3, [2, 4, 0]]
    assert shop.row(undone) is None


def test_a_transactional_task(shop):
    result = shop.insert.delay(0)
    result.get(WITHIN_S)
    assert shop.database.inserted.count_documents({"task": result.id}) == 1


def test_retries(shop):
    assert shop.flaky.delay(2).get(WITHIN_S) == [0, 1]


def test_a_canvas_with_a_replacement(shop):
    header = [shop.add.s(1, 1) | shop.add.s(1), shop.become.s(shop.add.s(2, 2))]
    assert chord(header, shop.add.s([5])).delay().get(WITHIN_S) == [3, 4, 5]


def test_steps_and_a_signal(shop):
    result = shop.approve.delay()
    wait_until(lambda: "go" in shop.row(result).get("waits_for", ""))
    shop.app.outbox.signal(result.id, "go", 3)
    assert result.get(WITHIN_S) == [1, 2, 3, 4]


def test_a_limit_on_the_workflows_in_progress(shop, postgres):
    first = shop.approve_in_turn.delay()
    with psycopg.connect(postgres.url) as connection, connection.transaction(), shop.app.outbox.using(connection):
        second = shop.approve_in_turn.delay()
    wait_until(lambda: "go" in shop.row(first).get("waits_for", "") and "line" in (shop.row(second) or {}))
    assert shop.row(second)["claims"] == 0
    for result in (first, second):
        shop.app.outbox.signal(result.id, "go", 3)
    assert values([first, second]) == [[1, 2, 3, 4]] * 2


def test_the_tags_and_the_output_of_a_workflow(shop):
    outbox = shop.app.outbox
    result = shop.report.apply_async(tags={"user": 42})
    assert [item.value for item in outbox.output(result.id)] == writers.REPORT
    assert [task.task_id for task in outbox.find_tasks(tags={"user": 42}, top=True)] == [result.id]
    assert len(list(outbox.find_tasks(tags={"user": 42}, name="section"))) == 2


def test_an_ordering_key(shop):
    entries = [f"entry {number}" for number in range(4)]
    values([shop.ordered.delay(entry) for entry in entries])
    assert [note for note in shop.notes() if note in entries] == entries


@pytest.mark.parametrize("name", ["limited", "batched"])
def test_limits_and_batches(shop, name):
    assert values([shop.app.tasks[name].delay(number) for number in range(4)]) == [0, 1, 2, 3]


def test_a_coroutine(shop):
    result = shop.awaiting.delay(0)
    assert result.get(WITHIN_S)[0] == result.id


def test_a_large_call(shop):
    text = "x" * 1_000_000
    assert shop.exclaim.delay(text).get(WITHIN_S) == f"{text}!"


def test_a_schedule(shop):
    shop.app.outbox.schedule_task("often", shop.record.s("scheduled"), every="1s")
    wait_until(lambda: "scheduled" in shop.notes())
    assert shop.app.outbox.unschedule_task("often")


def test_revoking_a_call(shop):
    result = shop.add.apply_async((1, 2), countdown=600)
    result.revoke()
    wait_until(lambda: result.state == "REVOKED")


def test_an_event_and_its_audit(shop):
    outbox = shop.app.outbox
    outbox.subscribe("events", "rule", "note-it")
    outbox.append("events", type="order")
    wait_until(lambda: outbox.tenant("events").part(MongoAdministeredEffects).counts().get("done:delivered") == 1)
    assert outbox.audit("events").proven


@pytest.mark.promise("E53", "E54")
def test_published_events_start_a_declared_task_in_order(shop, postgres):
    outbox = shop.app.outbox
    with psycopg.connect(postgres.url) as connection, connection.transaction(), outbox.using(connection):
        for number in range(3):
            outbox.publish("placed", subject=number, tenant="newcomer")
    outbox.publish("placed", subject=3, tenant="newcomer")
    entries = [f"newcomer {number}" for number in range(4)]
    wait_until(lambda: entries[-1] in shop.notes())
    assert [note for note in shop.notes() if note in entries] == entries


@pytest.mark.promise("E56")
def test_a_silent_webhook_endpoint_leaves_processes_for_other_work(shop):
    outbox = shop.app.outbox
    answers = threading.Event()
    arrived = []

    class Silent(Receiver):
        def take(self, request):
            arrived.append(request)
            answers.wait()
            super().take(request)

    with ExitStack() as stack:
        silent, healthy = Silent(), Receiver()
        for name, receiver in (("silent", silent), ("healthy", healthy)):
            stack.callback(receiver.stop)
            outbox.subscribe("hooks", name, "webhook", types=[name], vars={"url": receiver.url, "secret": "shop"})
        outbox.subscribe("hooks", "second", "webhook", types=["silent"], vars={"url": silent.url, "secret": "shop"})
        stack.callback(answers.set)
        outbox.append_many("hooks", [{"type": "silent"}] * 6 + [{"type": "healthy"}] * 3)
        wait_until(lambda: len(healthy.accepted) == 3)
        assert len(arrived) <= 2
        answers.set()
        wait_until(lambda: len(set(silent.accepted)) == 12)


@pytest.mark.promise("E67")
def test_a_backfill_of_a_webhook(shop):
    outbox = shop.app.outbox
    with ExitStack() as stack:
        receiver = Receiver()
        stack.callback(receiver.stop)
        outbox.append_many("history", [{"type": "past"}] * 5)
        outbox.subscribe("history", "late", "webhook", vars={"url": receiver.url, "secret": "shop"})
        assert [outbox.backfill("late", since="1h", **OPERATOR).given for _ in range(2)] == [5, 0]
        wait_until(lambda: len(set(receiver.accepted)) == 5)


def test_an_observer_and_a_follower(shop):
    outbox = shop.app.outbox
    outbox.consumers("apex").register("plain", start="beginning")
    boards = outbox.boards("apex")
    boards.create_board("bugs", ["todo"])
    boards.create_card("bugs", "A card", card_id="c1")
    followed = []
    with outbox.follow("apex", followed.append, reconcile=lambda _: None):
        boards.delete_card("c1")
        wait_until(lambda: followed)
    trace = shop.folder / "plain.returns"
    wait_until(lambda: trace.exists() and ":c1:" in trace.read_text())


def test_a_follower_of_events(shop):
    followed = []
    with shop.app.outbox.follow_events(Match(types=["followed"]), followed.append):
        event_id = shop.app.outbox.publish("followed", tenant="followed")
        wait_until(lambda: followed)
    assert [event["event_id"] for event in followed] == [event_id]


def test_an_operator_finds_and_retries_a_failed_task(shop):
    result = shop.automatic.apply_async(("key",), tenant="failing")
    wait_until(lambda: shop.row(result)["state"] == "failed")
    failed = shop.app.outbox.find_tasks(tenant="failing", state="failed")
    assert len(list(failed)) == 1
    failed.change("retry", **OPERATOR)
    wait_until(lambda: shop.notes(result).count("task_failure") == 2)
