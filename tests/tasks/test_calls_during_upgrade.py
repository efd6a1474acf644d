"""An application's calls while a schema change makes MongoDB refuse transactions."""

from contextlib import ExitStack

import pytest
from celery import chord

from outbox_core import ContentionError
from outbox_core.common.system import SystemClock
from outbox_core.engine.mongo.errors import LOCK_TIMEOUT
from outbox_core.engine.mongo.transactions import transacted
from outbox_core.engine.store import revocations, workers
from outbox_core.schema.changes import INSIST_S
from tests.cluster.failpoints import failing

pytestmark = pytest.mark.promise("O18")

REFUSAL = {"errorCode": LOCK_TIMEOUT, "errorLabels": ["TransientTransactionError"]}


@pytest.fixture
def refuse_for(mongo_harness, monkeypatch):
    """Refuse every write until the pauses between the attempts add up to some seconds. The pauses take no time."""
    pauses = []

    def refuse(seconds):
        def sleep(_clock, pause_s):
            pauses.append(pause_s)
            if sum(pauses) >= seconds:
                refusing.close()

        monkeypatch.setattr(SystemClock, "sleep", sleep)
        monkeypatch.setattr(SystemClock, "monotonic", lambda _: sum(pauses))
        client = mongo_harness.database.client
        refusing.enter_context(failing(client, ["insert", "update", "findAndModify"], REFUSAL, times=None))
        return pauses

    with ExitStack() as refusing:
        yield refuse


def in_short_transaction(echo):
    """Write as the commands for consumers do."""
    outbox = echo.app.outbox
    runtime = outbox.runtime

    def write(opened):
        return opened.database["notes"].insert_one({}, session=opened.session)

    return transacted(outbox.tenant("default").transactions, runtime.clock, runtime.entropy, runtime.limits, write)


CALLS = {
    "short": in_short_transaction,
    "unique": lambda echo: echo.apply_async(unique_key="key"),
    "chord": lambda echo: chord([echo.s(), echo.s()])(echo.s()),
    "transaction": lambda echo: echo.app.outbox.run_in_transaction("default", lambda _: echo.delay()),
    "pause": lambda echo: echo.app.outbox.pause_tasks("echo", by="test", why="test"),
}


@pytest.mark.parametrize("call", CALLS)
def test_a_call_outlasts_the_longest_refusal(app, echo, refuse_for, call):
    app.backend_cls = "outbox"
    seconds = INSIST_S + 5
    pauses = refuse_for(seconds)
    assert CALLS[call](echo)
    assert sum(pauses) >= seconds


def test_a_refusal_that_does_not_end_fails_the_call(echo, refuse_for):
    refuse_for(3_600)
    with pytest.raises(ContentionError, match="OUTBOX_GAP_GRACE"):
        CALLS["unique"](echo)


def test_revoke_waits_for_the_workers_if_its_trial_is_refused(app, echo, mongo_harness, monkeypatch):
    can_upsert = revocations.can_upsert
    answers = []

    def refused(*args):
        with failing(mongo_harness.database.client, ["update"], REFUSAL):
            answers.append(can_upsert(*args))
        return answers[-1]

    monkeypatch.setattr(revocations, "can_upsert", refused)
    monkeypatch.setattr(workers, "may_have_workers", lambda _: True)
    with mongo_harness.database.client.start_session() as session, session.start_transaction():
        result = echo.apply_async(session=session)
        app.outbox.revoke(result.id)
    app.outbox.run_slice("default")
    assert (set(answers), result.state) == ({False}, "REVOKED")
