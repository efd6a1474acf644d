"""Awaitables that are not coroutines, in the body of a `step.transaction`."""

import asyncio
import copy
import inspect

import pytest
from beanie import BulkWriter, Document, init_beanie

from outbox_core import InvalidInputError
from tests.workflows.async_transactions import only

pytestmark = [pytest.mark.promise("T12"), pytest.mark.parametrize("flows", ["memory"], indirect=True)]


class Account(Document):
    balance: int


class Statement:
    """A query whose methods return copies."""

    __slots__ = ("change", "session")

    def __init__(self, session):
        self.session = session
        self.change = None

    def changing(self, change):
        changed = copy.copy(self)
        changed.change = change
        return changed

    async def execute(self):
        await Account.get_pymongo_collection().update_one({}, self.change, session=self.session)

    def __await__(self):
        return self.execute().__await__()


class Repository:
    """An object that works without being awaited."""

    def __init__(self, session):
        self.session = session

    def __await__(self):
        yield from ()

    def __call__(self):
        pass

    def using(self, session):
        self.session = session
        return self

    def add(self):
        pass

    def rows(self):
        yield 1

    @property
    def size(self):
        return 1

    def describe():
        return "a function without self"


class PriceUpdate(Repository):
    pass


DEBIT = {"$inc": {"balance": -1}}


@pytest.fixture
def pay(flows, shop):
    """Run a body that writes a row and then calls a function. Returns the task's error and what has committed."""
    accounts = shop.rows.database["Account"]
    accounts.insert_one({"balance": 10})

    def run(use, afterwards=lambda: asyncio.sleep(0), before=lambda: None):
        async def body(session):
            await shop.write(session)
            used = use(session)
            if inspect.iscoroutine(used):
                await used

        async def flow(self, client):
            await init_beanie(client[accounts.database.name], document_models=[Account])
            before()
            await only(body)(self, client)
            await afterwards()

        error = flows.app.AsyncResult(shop.run(flow).id).result
        return error, shop.committed(), accounts.find_one()["balance"]

    return run


FORGOTTEN = {
    "one": ("UpdateOne", lambda session: Account.find_one().inc({"balance": -1}, session=session)),
    "many": ("UpdateMany", lambda session: Account.find(session=session).set({"balance": 0})),
    "all": ("UpdateMany", lambda session: Account.update_all(DEBIT, session=session)),
    "delete": ("DeleteOne", lambda session: Account.find_one().delete(session=session)),
    "no session": ("DeleteMany", lambda session: Account.find(session=session).delete()),
    "bulk": ("UpdateMany", lambda session: Account.find().update(DEBIT, bulk_writer=BulkWriter(session))),
    "list": ("UpdateOne", lambda session: [Account.find_one().update(DEBIT, session=session) for _ in "ab"]),
    "upsert": ("UpdateOne", lambda session: Account.find_one().upsert(DEBIT, on_insert=None, session=session)),
    "inspected": ("UpdateOne", lambda session: Account.find_one().update(DEBIT, session=session).update_query),
    "untouched": ("Repository", Repository),
    "itself": ("PriceUpdate", lambda session: PriceUpdate(None).using(session).using(session)),
    "copy": ("Statement", lambda session: Statement(session).changing(DEBIT)),
}


@pytest.mark.parametrize("case", FORGOTTEN)
def test_a_lazy_write_that_is_not_awaited_commits_nothing(pay, case):
    name, forget = FORGOTTEN[case]
    error, *stored = pay(forget)
    assert isinstance(error, InvalidInputError)
    assert f"{name}() was never awaited" in str(error)
    assert stored == [(0, 0), 10]


def test_a_kept_write_with_the_session_commits_nothing(pay):
    kept = []
    error, *stored = pay(lambda session: kept.append(Account.find_one().update(DEBIT, session=session)))
    assert (type(error), stored) == (InvalidInputError, [(0, 0), 10])


def test_a_write_that_was_built_before_the_body_and_given_the_session_commits_nothing(pay):
    kept = []

    def build():
        kept.append(Account.find().update(DEBIT))

    def give(session):
        kept[0].set_session(session)

    error, *stored = pay(give, before=build)
    assert (type(error), stored) == (InvalidInputError, [(0, 0), 10])


async def warmed_up(session):
    repository = Repository(session)
    await repository
    repository.using(session)


USES = {
    "method": lambda session: Repository(session).add(),
    "inherited": lambda session: PriceUpdate(session).using(session).add(),
    "generator": lambda session: Repository(session).rows(),
    "property": lambda session: Repository(session).size,
    "attribute": lambda session: Repository(session).session,
    "call": lambda session: PriceUpdate(session)(),
    "thread": lambda session: asyncio.to_thread(lambda one: one.add(), Repository(session)),
    "no session": lambda _: PriceUpdate(None),
    "awaited": warmed_up,
}


@pytest.mark.parametrize("case", USES)
def test_an_awaitable_that_is_used_in_another_way_is_not_refused(pay, case):
    assert pay(USES[case]) == (None, (1, 1), 10)


def test_classes_return_their_own_functions_in_a_body_and_are_restored_after_it(pay):
    def functions():
        return [Repository.__init__, Repository.__await__, PriceUpdate.__init__, PriceUpdate.rows, Repository.describe]

    def inspect_in_body(session):
        assert functions() == before
        assert inspect.isgeneratorfunction(Repository(session).rows)
        assert inspect.signature(Repository(session).using) == signature

    before = functions()
    signature = inspect.signature(Repository(None).using)
    namespaces = [dict(vars(cls)) for cls in (Repository, PriceUpdate)]
    assert pay(inspect_in_body) == (None, (1, 1), 10)
    assert [dict(vars(cls)) for cls in (Repository, PriceUpdate)] == namespaces


def test_a_synchronous_body_cannot_run_a_lazy_write(flows):
    def body(transaction):
        flows.value.delay("receipt")
        Statement(transaction).changing(DEBIT)

    result = flows._task("bill", lambda self: self.step.transaction("bill", body)).delay()
    flows.work()
    with pytest.raises(InvalidInputError, match=r"Statement\(\) was never awaited"):
        flows.result(result)
    assert flows.ran("value") == []


async def awaited(session):
    await Account.find_one(session=session).update(DEBIT)


async def gathered(session):
    await asyncio.gather(Account.find_one().update(DEBIT, session=session))


async def read_first(session):
    Account.find_one(Account.balance < 0, session=session)
    assert await Account.find_one(session=session).count() == 1
    assert len(await Account.find(session=session).to_list()) == 1
    account = await Account.find_one(session=session)
    await account.update(DEBIT, session=session)


async def in_bulk(session):
    async with BulkWriter(session) as writer:
        await Account.find().update(DEBIT, bulk_writer=writer)


async def copied(session):
    await Statement(session).changing({}).changing(DEBIT)


async def executed(session):
    await Statement(session).changing(DEBIT).execute()


@pytest.mark.parametrize("use", [awaited, gathered, read_first, in_bulk, copied, executed])
def test_a_body_that_runs_its_writes_commits(pay, use):
    assert pay(use) == (None, (1, 1), 9)


def test_a_write_without_the_session_can_be_awaited_after_the_commit(pay):
    kept = []
    assert pay(lambda _: kept.append(Account.find_one().update(DEBIT)), kept.pop) == (None, (1, 1), 9)
