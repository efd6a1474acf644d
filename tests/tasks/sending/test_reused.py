"""A call that has the id of a stored one is a harmless duplicate, or is kept as failed while its result raises."""

import asyncio
from contextlib import closing

import pytest
from celery import Celery, chain, chord, group
from celery.exceptions import TimeoutError as ResultTimeoutError

from outbox_core import InvalidInputError, TransientError, install
from outbox_core.engine.store.effects import MongoEffectStore
from outbox_core.testing import OutboxTest

pytestmark = pytest.mark.filterwarnings("ignore:.*duplicate-differs")

DROPPED = r"task shop.export was not run, because a call with other arguments has the task_id export-17; give each"


class Shop:
    def __init__(self, app, test):
        self.app, self.test, self.outbox = app, test, app.outbox
        self.exported = []

        @self.task
        def export(month):
            self.exported.append(month)
            return f"statement for {month}"

        @self.task
        def echo(value):
            return value

        self.export, self.echo = export, echo

    def task(self, function=None, **options):
        if function is None:
            return lambda function: self.task(function, **options)
        return self.app.task(function, name=f"shop.{function.__name__}", shared=False, **options)

    def request(self, month):
        return self.export.s(month).set(task_id="export-17")

    def work(self):
        self.test.run_for("1m")

    def failed(self):
        return list(self.outbox.find_tasks(state="failed"))

    def retry(self, **options):
        self.outbox.find_tasks(state="failed").change("retry", by="operator", why="it was wanted", **options)
        self.work()


@pytest.fixture
def shop(request):
    options = dict(getattr(request, "param", {}))
    app = Celery("shop", broker="memory://", backend=options.pop("backend", "outbox"), set_as_current=False)
    with closing(install(app, durable=["shop.*"], **options)), OutboxTest(app=app, real_clock=False) as test:
        yield Shop(app, test)


each_backend = pytest.mark.parametrize(
    "shop", [{}, {"backend": "cache+memory://"}], indirect=True, ids=["own", "cache"]
)


def in_batch(shop, month):
    with shop.outbox.batch():
        return shop.request(month).delay()


WAYS = {
    "direct": lambda shop, month: shop.request(month).delay(),
    "by name": lambda shop, month: shop.app.send_task("shop.export", [month], task_id="export-17"),
    "batch": in_batch,
    "transaction": lambda shop, month: shop.outbox.run_in_transaction("default", lambda _: shop.request(month).delay()),
    "group": lambda shop, month: group(shop.echo.s(1), shop.request(month)).delay(),
    "first of chain": lambda shop, month: chain(shop.request(month), shop.echo.s()).delay(),
    "last of chain": lambda shop, month: chain(shop.echo.s(month), shop.export.s()).apply_async(task_id="export-17"),
    "immutable": lambda shop, month: chain(shop.echo.s(1), shop.request(month).set(immutable=True)).delay(),
    "chain in group": lambda shop, month: group(
        shop.echo.s(1), chain(shop.echo.s(month), shop.export.s().set(task_id="export-17"))
    ).delay(),
    "body": lambda shop, month: chord([shop.echo.s(month)], shop.export.s().set(task_id="export-17")).delay(),
}


@each_backend
@pytest.mark.long_variants
@pytest.mark.parametrize("way", WAYS)
def test_a_call_with_other_arguments_is_kept_and_its_result_raises(shop, way):
    first = WAYS[way](shop, "January")
    other_tenant = shop.export.apply_async(["March"], task_id="export-18", tenant="acme")
    shop.work()
    results = [WAYS[way](shop, "February") for _ in range(2)]
    shop.work()
    for result in results:
        with pytest.raises(InvalidInputError, match=DROPPED):
            result.get(timeout=1)
    assert "January" in str(first.get(timeout=1))
    assert [(task.name, task.task_id[:18]) for task in shop.failed()] == [("shop.export", "export-17:dropped:")]
    shop.retry()
    assert (len(shop.exported), "February" in str(shop.exported[-1]), shop.failed()) == (3, True, [])
    assert other_tenant.get(timeout=1) == "statement for March"


@pytest.mark.long_variants
@pytest.mark.parametrize("way", [way for way in WAYS if way != "first of chain"])
def test_a_call_with_equal_arguments_is_a_harmless_duplicate(shop, way):
    for _ in range(2):
        result = WAYS[way](shop, "January")
        shop.work()
        assert "January" in str(result.get(timeout=1))
    assert (len(shop.exported), shop.failed()) == (1, [])


@pytest.mark.long_variants
@pytest.mark.parametrize("way", ["direct", "last of chain"])
@pytest.mark.parametrize("shop", [{"allow": ["duplicate-differs:shop.export"]}], indirect=True)
def test_with_allow_the_first_call_wins(shop, way):
    for month in ("January", "February"):
        result = WAYS[way](shop, month)
        shop.work()
    assert (result.get(timeout=1), shop.failed()) == ("statement for January", [])


@each_backend
@pytest.mark.long
def test_a_later_task_does_not_have_the_old_result_before_its_chain_reaches_it(shop):
    shop.request("January").delay()
    shop.work()
    result = WAYS["last of chain"](shop, "February")
    assert result.state == "PENDING"
    with pytest.raises(ResultTimeoutError):
        result.get(timeout=0.01)
    shop.work()
    assert result.state == "FAILURE"


@pytest.mark.long
@pytest.mark.parametrize("way", ["direct", "last of chain"])
def test_an_awaited_result_raises_too(shop, way):
    shop.request("January").delay()
    shop.work()
    results = [WAYS[way](shop, "February") for _ in range(2)]
    shop.work()
    assert asyncio.run(results[0].astate()) == "FAILURE"
    with pytest.raises(InvalidInputError, match=DROPPED):
        asyncio.run(results[1].aget(1))


@pytest.mark.long
def test_the_error_names_the_kept_call_whose_chain_continues_when_it_is_retried(shop):
    shop.request("January").delay()
    result = WAYS["first of chain"](shop, "February")
    (kept,) = shop.failed()
    assert f"`outbox tasks retry {kept.task_id}`" in str(result.parent.result)
    shop.retry()
    assert result.get(timeout=1, follow_parents=False) == "statement for February"


@pytest.mark.parametrize("is_group", [False, True])
def test_revoking_the_result_of_a_dropped_call_leaves_the_first_call_alone(shop, is_group):
    shop.request("January").delay()
    dropped = shop.request("February")
    result = (group(dropped, shop.export.s("March")) if is_group else dropped).delay()
    result.revoke()
    shop.work()
    assert shop.exported == ["January"]


@pytest.mark.long
def test_a_member_of_a_chord_is_kept_and_fails_the_chord(shop):
    shop.request("January").delay()
    result = chord([shop.request("February"), shop.echo.s(1)], shop.echo.s()).delay()
    shop.work()
    shop.retry()
    assert (result.state, shop.exported, shop.failed()) == ("FAILURE", ["January", "February"], [])


@pytest.mark.long
def test_a_tasks_call_is_kept_and_the_task_goes_on(shop):
    @shop.task(bind=True)
    def monthly(self, month):
        result = shop.request(month).delay()
        self.step.sleep("pause", 10)
        return result.state

    results = [monthly.delay(month) for month in ("January", "February")]
    shop.work()
    assert ([result.get(timeout=1) for result in results], len(shop.failed())) == (["SUCCESS", "FAILURE"], 1)


@pytest.mark.long
@pytest.mark.parametrize("change", ["retry", "new arguments", "replacement", "chain"])
def test_a_call_is_compared_with_the_arguments_that_the_first_one_was_given(shop, change):
    @shop.task(bind=True)
    def report(self, month):
        if change in {"replacement", "chain"}:
            return self.replace(shop.echo.s(1) if change == "replacement" else shop.echo.s(1) | shop.echo.s())
        if not self.request.retries:
            raise self.retry(args=[month if change == "retry" else "other"], countdown=1)
        return 1

    report.apply_async(["January"], task_id="report")
    shop.work()
    assert report.apply_async(kwargs={"month": "January"}, task_id="report").get(timeout=1) == 1
    assert report.apply_async(["February"], task_id="report").state == "FAILURE"
    assert len(shop.failed()) == 1


@pytest.mark.long
def test_a_kept_call_neither_holds_its_ordering_key_nor_undoes_the_first_call(shop):
    ran = []

    @shop.task(ordering_key=lambda *_: "ledger")
    def book(month):
        ran.append(month)

    for month in ("January", "February", "March"):
        book.apply_async([month], task_id="book", undo=shop.export.si("refund"))
    book.delay("April")
    shop.work()
    assert ran == ["January", "April"]
    shop.outbox.find_tasks(shop.failed()[0].task_id).change("cancel", by="operator", why="unwanted")
    shop.retry()
    assert (len(ran), shop.exported, shop.failed()) == (3, [], [])


@pytest.mark.long
def test_a_call_is_kept_after_a_lost_response(shop, monkeypatch):
    shop.request("January").delay()
    enqueue = MongoEffectStore.enqueue

    def lose_response(*args, **options):
        monkeypatch.undo()
        enqueue(*args, **options)
        raise TransientError("no response")

    monkeypatch.setattr(MongoEffectStore, "enqueue", lose_response)
    assert (shop.request("February").delay().state, len(shop.failed())) == ("FAILURE", 1)


@pytest.mark.long_variants
@pytest.mark.parametrize("way", ["task", "group", "last of chain"])
def test_a_step_cannot_start_a_call_with_the_id_of_a_finished_one(shop, way):
    @shop.task(bind=True)
    def daily(self):
        for _ in range(2):
            call = shop.request("January").set(immutable=True)
            call = {"task": call, "group": group(call), "last of chain": chain(shop.echo.s(1), call)}[way]
            self.step.call("start", call, wait=False)
            self.step.sleep("pause", 10)

    result = daily.delay()
    shop.work()
    with pytest.raises(InvalidInputError, match=r"cannot start task shop.export, .* export-17 .* a unique_key"):
        result.get(timeout=1)
    assert [task.name for task in shop.failed()] == ["shop.daily"]


@pytest.mark.long
def test_a_step_that_waits_fails_instead_of_keeping_its_call(shop):
    @shop.task(bind=True)
    def fetch(self):
        return self.step.call("export", shop.request("February"))

    shop.request("January").delay()
    fetch.delay()
    shop.work()
    assert [task.name for task in shop.failed()] == ["shop.fetch"]


@pytest.mark.long
def test_a_step_may_repeat_an_unfinished_call_but_not_change_it(shop):
    @shop.task(bind=True)
    def start(self, month):
        return self.step.call("start", shop.request(month), wait=False)

    shop.request("January").apply_async(countdown=600)
    results = [start.delay(month) for month in ("January", "February")]
    shop.work()
    assert [result.state for result in results] == ["SUCCESS", "FAILURE"]
    assert [task.name for task in shop.failed()] == ["shop.start"]


@pytest.mark.long
def test_a_repeated_step_recognizes_the_call_that_it_has_started(shop):
    runs = []

    @shop.task(bind=True)
    def daily(self):
        self.step.call("start", shop.request("January"), wait=False)
        self.step.sleep("pause", 10)
        runs.append(1)
        return 1 / (len(runs) - 1)

    result = daily.delay()
    shop.work()
    shop.outbox.find_tasks(result.id).change("retry", by="operator", why="repaired", from_start=True)
    shop.work()
    assert (result.get(timeout=1), shop.exported) == (1, ["January"])
