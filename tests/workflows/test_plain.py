"""A step whose function is a method of the outbox gives back what that method returned."""

from datetime import timedelta

import pytest

from outbox_core import install
from outbox_core.tasks.values.encoding import from_plain

pytestmark = pytest.mark.promise("T31")

SAID = {"by": "ann", "why": "a test"}
METHODS = {
    "revoke": lambda outbox: outbox.revoke("later"),
    "in a dict": lambda outbox: {"revoked": outbox.revoke("later"), "count": 1},
    "progress": lambda outbox: outbox.progress("later"),
    "task": lambda outbox: outbox.task("failed"),
    "explain": lambda outbox: outbox.explain("default", task="later"),
    "effects": lambda outbox: outbox.effects("failed"),
    "find_tasks": lambda outbox: outbox.find_tasks().page(),
    "task_summary": lambda outbox: outbox.task_summary(),
    "overview": lambda outbox: outbox.overview(),
    "audit": lambda outbox: outbox.audit("default"),
    "dead_letters": lambda outbox: outbox.dead_letters().page(),
    "count": lambda outbox: outbox.dead_letters().count(),
    "discard": lambda outbox: outbox.dead_letters().discard(**SAID),
    "subscribe": lambda outbox: outbox.subscribe("default", "mail", "remind", types=["paid"], delay="1m"),
    "schedule": lambda outbox: outbox.schedule("default", "daily", "0 6 * * *"),
    "pause": lambda outbox: [
        outbox.pause_tasks("remind", **SAID),
        outbox.paused(),
        outbox.resume_tasks("remind", **SAID),
    ],
    "append": lambda outbox: outbox.append("default", source="app", type="paid"),
    "event": lambda outbox: outbox.event(outbox.publish("paid", {"order": 17})),
    "backfill": lambda outbox: outbox.backfill(
        METHODS["subscribe"](outbox).sub_id, since="1h", tenant="default", **SAID
    ),
    "repair": lambda outbox: outbox.repair("default", **SAID),
    "dead_letter": lambda outbox: outbox.dead_letter(outbox.dead_letters().page().letters[0].letter_id),
    "limits": lambda outbox: outbox.limits(),
    "board": lambda outbox: outbox.boards("default").create_board("work", ["new"]),
}


@pytest.fixture
def outbox(app, kit):
    outbox = install(app, durable=["*"])
    app.task(name="remind", rate_limit="1/s")(lambda *_args, **_kwargs: None).apply_async(
        task_id="later", countdown=10**6
    )
    app.task(name="fail")(lambda: 1 / 0).apply_async(task_id="failed")
    kit.run_for("1m")
    return outbox


def define(app, function):
    return type(app).task(app, function, name=function.__name__, bind=True, shared=False)


@pytest.mark.long_variants
@pytest.mark.parametrize("method", METHODS)
def test_every_run_gets_what_a_method_of_the_outbox_returned(app, kit, outbox, method):
    returned, seen = [], []

    def call():
        returned.append(METHODS[method](outbox))
        return returned[0]

    def flow(self):
        seen.append(self.step.run("call", call))
        self.step.sleep("rest", "1m")

    result = define(app, flow).delay()
    kit.run_for("2m")
    assert (result.result, seen) == (None, returned * 2)
    assert [type(one) for one in seen] == [type(returned[0])] * 2


def test_an_async_step_revokes_and_its_undo_gets_plain_data(app, kit, outbox):
    undone = []
    undo = app.task(name="undo")(lambda revoked: undone.extend(one["task_id"] for one in revoked))

    async def flow(self):
        await self.step.add_undo("stop", undo.s())
        (revoked,) = await self.step.run("stop", outbox.arevoke, "later")
        raise ValueError(revoked.task_id)

    result = define(app, flow).delay()
    kit.run_for("1m")
    assert (repr(result.result), undone) == ("ValueError('later')", ["later"])


def test_the_outboxs_own_result_may_be_larger_than_a_users(app, kit, outbox):
    revoked = list(outbox.revoke("later")) * 5_000

    def flow(self):
        return self.step.run("stop", lambda: revoked) == revoked

    result = define(app, flow).delay()
    kit.run_for("1m")
    assert result.result is True


def test_an_object_whose_class_has_moved_keeps_its_attributes():
    old = from_plain({"wait": "PT5S"}, {"outbox_core.gone:Report": [""], "timedelta": ["['wait']"]})
    assert old.wait == timedelta(seconds=5)
