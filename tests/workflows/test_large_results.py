"""The result of a step's function can be as large as a called task's."""

import asyncio
import threading

import pytest
from pydantic import BaseModel

from outbox_core.common.limits import MAX_CALL_BYTES
from outbox_core.engine.model.chunks import chunk_ids
from outbox_core.engine.store.chunks import ChunkWrites
from outbox_core.engine.workflows import pages
from outbox_core.workflows import table
from tests.workflows.releases import Service

pytestmark = pytest.mark.promise("T12")

FILES = [{"path": f"{number}/{'x' * 250}", "size": number} for number in range(1_200)]
HIDDEN = "zq81hhw0aa77b"


class File(BaseModel):
    path: str
    size: int


@pytest.fixture
def service(flows):
    return Service(flows)


@pytest.fixture
def reads(monkeypatch):
    """The threads that have read chunks."""
    threads = []
    read = ChunkWrites.chunks

    def noting(self, ids):
        threads.append(threading.current_thread())
        return read(self, ids)

    monkeypatch.setattr(ChunkWrites, "chunks", noting)
    return threads


def stored_chunks(service):
    return {chunk["_id"] for chunk in service.outbox.store.database["chunks"].find({})}


def listed_chunks(service):
    return set(service.row.document.get("chunks", ()))


def returning(service, value):
    def function(*_transaction):
        service.flows.do("list")
        return value

    return function


@pytest.mark.parametrize("method", ["run", "transaction"])
@pytest.mark.parametrize("is_typed", [False, True])
@pytest.mark.parametrize("is_async", [False, True])
def test_each_run_gets_the_result_and_only_later_ones_read_it(flows, reads, method, is_typed, is_async):
    service = Service(flows, is_async=is_async)
    files = [File(**one) for one in FILES] if is_typed else FILES
    seen, loops = [], []

    def listing(step):
        step = step.using(result_type=list[File]) if is_typed else step
        return getattr(step, method)("list", returning(service, files))

    def code(step):
        seen.append(listing(step) == files)
        step.wait_for("go")

    async def async_code(step):
        loops.append(threading.current_thread())
        seen.append(await listing(step) == files)
        await step.wait_for("go")

    service.start(async_code if is_async else code)
    assert (seen, reads) == ([True], [])
    assert stored_chunks(service) == listed_chunks(service) != set()
    service.signal("go")
    assert (seen, len(reads), reads[0] in loops) == ([True, True], 1, False)
    assert (service.state, service.done) == ("succeeded", ["list"])


def test_an_async_body_commits_its_chunks_and_a_later_run_reads_them_in_a_thread(flows, shop, reads):
    loops = []

    async def body(session):
        await shop.write(session)
        return FILES

    async def flow(self, client):
        loops.append(threading.current_thread())
        files = await self.step.transaction("bill", body, client=client)
        await self.step.wait_for("go")
        return files == FILES

    if flows.app.outbox._substitute:
        pytest.skip("the application's client needs a server")
    result = shop.run(flow)
    flows.app.outbox.signal(result.id, "go")
    flows.work()
    assert (flows.result(result), shop.committed(), len(shop.bodies)) == (True, (1, 1), 1)
    assert (len(reads), reads[0] in loops) == (1, False)


def test_parallel_branches_end_in_the_same_order_in_each_run(flows):
    service = Service(flows, is_async=True)
    orders = []

    async def slowly():
        await asyncio.sleep(0.5)
        return []

    async def code(step):
        branches = [step.run("small", slowly), step.run("large", lambda: FILES)]
        orders.append([len(await one) for one in asyncio.as_completed(branches)])
        await step.wait_for("go")

    service.start(code)
    service.signal("go")
    assert (service.state, orders[0]) == ("succeeded", orders[1])


@pytest.mark.parametrize("method", ["run", "transaction"])
def test_an_eager_call_stores_nothing(service, method):
    service.release(lambda step: getattr(step, method)("list", lambda *_: FILES))
    assert (service.task.apply().get() == FILES, stored_chunks(service)) == (True, set())


def test_an_eager_call_has_the_same_limit(service):
    service.release(lambda step: step.run("list", lambda: "x" * (MAX_CALL_BYTES + 100_000)))
    assert "above the limit of 16 MiB" in str(service.task.apply().result)


def test_a_result_in_another_format(flows):
    flows.app.conf.accept_content = ["json", "pickle"]
    service = Service(flows, serializer="pickle")
    value, seen = {bytes(range(256)) * 5_000}, []
    service.start(lambda step: (seen.append(step.run("read", lambda: value) == value), step.wait_for("go")))
    service.signal("go")
    assert (seen, len(stored_chunks(service))) == ([True, True], 2)


@pytest.mark.parametrize("method", ["run", "transaction"])
@pytest.mark.parametrize("has_own_retries", [False, True])
def test_a_result_past_the_limit_fails_the_task_once(flows, method, has_own_retries):
    service = Service(flows, autoretry_for=(Exception,), default_retry_delay=0)

    def code(step):
        step = step.using(autoretry_for=(Exception,)) if has_own_retries else step
        getattr(step, method)("list", returning(service, "x" * (MAX_CALL_BYTES + 100_000)))

    service.start(code)
    assert (service.state, service.done, stored_chunks(service)) == ("failed", ["list"], set())
    assert "step 'list': its result is" in service.error
    assert "above the limit of 16 MiB; return an id instead" in service.error


def test_the_limit_of_all_results_counts_the_chunks_of_earlier_runs_and_of_pages(service, monkeypatch):
    monkeypatch.setattr(table, "MAX_RESULT_BYTES", 1_000_000)
    monkeypatch.setattr(pages, "PAGE_STEPS", 4)

    def code(step):
        for letter in "abcd":
            step.run("list", returning(service, letter * 300_000))
            for _ in range(5):
                step.run("small", int)
            step.wait_for("go")

    service.start(code)
    for _ in range(3):
        service.signal("go")
    assert (service.state, "limited to 1000000 bytes" in service.error) == ("failed", True)
    assert service.row.moved_steps
    assert len([one for one in stored_chunks(service) if "page" not in one]) == 3


def test_parallel_results_cannot_pass_that_limit_together(flows, monkeypatch):
    monkeypatch.setattr(table, "MAX_RESULT_BYTES", 1_000_000)
    service = Service(flows, is_async=True)
    together = asyncio.Barrier(5)

    async def text(letter):
        await together.wait()
        return letter * 300_000

    async def code(step):
        await asyncio.gather(*(step.run(letter, text, letter) for letter in "abcde"), return_exceptions=True)

    service.start(code)
    assert (service.state, len(stored_chunks(service))) == ("failed", 3)


def test_the_chunks_are_erased_with_the_task(service, cli):
    service.start(lambda step: len(step.run("list", lambda: [*FILES, "ann@example.com"])))
    assert "bytes)" in cli("tasks", "show", "one")
    assert "may have the data" in cli("tasks", "erase", "--search", "ann@example.com", "--dry-run", "--why=a test")
    service.change("erase")
    assert stored_chunks(service) == set()


def test_a_secret_in_the_result_is_hidden_in_later_values_and_in_the_error(service, cli):
    def code(step):
        login = step.run("login", lambda: {"api_token": HIDDEN, "files": FILES})
        step.run("link", lambda: f"/export/{login['api_token']}")
        step.wait_for("go")
        raise OSError(f"cannot get /export/{login['api_token']}")

    service.start(code)
    service.signal("go")
    assert "/export/***" in service.error
    for command in ("tasks", "effects"):
        assert HIDDEN not in str(cli(command, "show", "one", "--json"))


@pytest.fixture
def undone(flows):
    """`undone.task` is an undo that notes whether it has got FILES."""
    got = type("Got", (list,), {})()
    got.task = flows._task("forget", lambda _self, files: got.append(files == FILES))
    return got


def test_the_undo_gets_the_result_of_a_step_during_which_the_call_was_revoked(service, undone):
    def listing():
        service.outbox.revoke("one")
        return FILES

    def code(step):
        step.add_undo("list", undone.task.s())
        step.run("list", listing)
        step.wait_for("go")

    service.start(code)
    service.flows.work()
    assert undone == [True]


def test_an_inherited_undo_keeps_its_chunks(flows, undone):
    service = Service(flows)

    def last(self, text):
        if not self.request.retries:
            raise self.retry(args=[text.upper()], countdown=0)
        self.step.wait_for("go")

    heir = flows._task("heir", last)
    rounds = []

    def code(step):
        step.add_undo("list", undone.task.s())
        step.run("list", lambda: FILES)
        rounds.append(1)
        raise service.task.replace(service.task.s() if len(rounds) < 2 else heir.s("y" * 300_000))

    service.start(code)
    (undo,) = service.row.undos
    assert set() < set(chunk_ids(undo.result)) < listed_chunks(service)
    service.change("cancel")
    assert undone == [True]
