"""`outbox.publish` finds its tenant, transaction and batch as a call does."""

import asyncio
from contextlib import suppress

import pytest
from pymongo import AsyncMongoClient, MongoClient

from outbox_core import InvalidInputError, StrictModeError
from tests.events.publishing import log_of

pytestmark = [pytest.mark.quick, pytest.mark.promise("E53")]


@pytest.fixture
def session(mongo_server):
    with MongoClient(mongo_server.url) as client, client.start_session() as started:
        yield started


@pytest.mark.usefixtures("kit")
def test_a_batch_keeps_its_events_until_it_ends(app, echo):
    with app.outbox.batch():
        assert app.outbox.publish("first", event_id=17) == "17"
        echo.delay()
        app.outbox.publish("other", tenant="acme")
        app.outbox.publish("first", event_id=17)
        app.outbox.publish("second")
        assert log_of(app.outbox) == []
    assert (log_of(app.outbox), log_of(app.outbox, "acme")) == (["first", "second"], ["other"])


@pytest.mark.parametrize("in_step", [False, True])
def test_only_the_attempt_that_commits_publishes_and_for_its_own_tenant(app, kit, in_step):
    @app.task(name="pay", bind=True, transactional=not in_step, autoretry_for=(OSError,))
    def pay(self):
        def body(_transaction=None):
            app.outbox.publish(f"attempt {self.request.retries}")
            app.outbox.publish(f"copy {self.request.retries}", tenant="audit")
            if not self.request.retries:
                raise OSError

        return self.step.transaction("pay", body) if in_step else body()

    pay.apply_async(tenant="acme")
    kit.run_to_the_end()
    assert (log_of(app.outbox, "acme"), log_of(app.outbox, "audit")) == (["attempt 1"], ["copy 1"])


@pytest.mark.usefixtures("kit")
@pytest.mark.parametrize(
    "given",
    [{"data": {"a": {1}}}, {"data": [1]}, {"data": {"a": "x" * 2**24}}, {"tenant": "*"}, {"subjekt": 1}, {"type": ""}],
)
def test_a_bad_event_is_refused_at_once_and_the_rest_of_its_batch_is_stored(app, given):
    with app.outbox.batch():
        app.outbox.publish("good")
        with pytest.raises(InvalidInputError):
            app.outbox.publish(**{"type": "bad", **given})
    assert log_of(app.outbox) == ["good"]


def test_an_abort_discards_the_event_and_uses_no_number(app, session):
    with suppress(LookupError), session.start_transaction():
        app.outbox.publish("undone", session=session)
        raise LookupError
    with session.start_transaction(), app.outbox.using(session):
        app.outbox.publish("kept")
    session.start_transaction()
    app.outbox.publish("abandoned", session=session)
    session.end_session()
    app.outbox.drain_tenant("default")
    assert log_of(app.outbox) == ["kept"]


def test_an_asynchronous_session(app, mongo_server):
    async def main():
        async with AsyncMongoClient(mongo_server.url) as client, client.start_session() as session:
            await session.start_transaction()
            await app.outbox.apublish("undone", session=session)
            await session.abort_transaction()
            await session.with_transaction(lambda _: app.outbox.apublish("kept", session=session))
        await app.outbox.apublish("alone")

    asyncio.run(main())
    assert log_of(app.outbox) == ["kept", "alone"]


def test_a_change_of_a_card_shares_the_fate_of_its_session(app, session):
    heard = []
    app.outbox.listen(heard.append)
    boards = app.outbox.boards("default")
    boards.create_board("bugs", ["todo"])
    for end in ("abort_transaction", "commit_transaction"):
        session.start_transaction()
        boards.create_card("bugs", "A card", card_id="c1", session=session)
        boards.delete_card("c1", session=session)
        assert heard == []
        getattr(session, end)()
    assert log_of(app.outbox) == [None, None, "card", "card"]
    assert [event.sequence for event in heard] == [1]


@pytest.mark.usefixtures("kit")
def test_an_append_in_a_transaction_is_refused_unless_it_is_meant_to_survive_a_rollback(app):
    def body(_transaction):
        with app.outbox.outside_transaction():
            app.outbox.append("acme", type="intended")
        app.outbox.append("acme", type="refused")

    with pytest.raises(StrictModeError, match=r"outbox\.publish would join it"):
        app.outbox.run_in_transaction("acme", body)
    assert log_of(app.outbox, "acme") == ["intended"]


def test_a_board_can_be_created_again_after_it_was_bound(kit):
    boards = kit.outbox.boards("acme")
    boards.create_board("bugs", ["todo"])
    bound = boards.bind("bugs", "mirror", "elsewhere")
    assert boards.create_board("bugs", ["todo"]) == bound
