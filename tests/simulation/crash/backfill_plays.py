"""The plays of a backfill, and of the worker that moves its launches to their bot's ordering key."""

from dataclasses import replace
from functools import partial

from outbox_core.engine.model.flow import Flow
from outbox_core.engine.model.operator_request import operator_request
from outbox_core.engine.model.repeats import LaunchName
from outbox_core.engine.run.slice import run_slice
from outbox_core.operations.backfill.running import Backfill, event_range
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from tests.engine.world import first_letter, run_queues
from tests.oracle.evidence import Promise, Rest
from tests.simulation.crash.plays import THING, Play, appended, drained, nothing, rules, says, subscribe
from tests.simulation.play import run_whole

_ORDER = ("a2", "a1")
_REPEAT = str(LaunchName("s").for_reason("history"))
_REPLACEMENT = str(LaunchName("s").after_drop())
_DROPPED = replace(THING, promise=Promise.RUNS_NOTHING, rests=frozenset({Rest("done", "subscription_disabled")}))


def _history(scene):
    appended(scene, *_ORDER)
    drained(scene)
    subscribe(scene)


def _dropped(scene):
    subscribe(scene)
    appended(scene, *_ORDER)
    drained(scene)
    scene.store.part(MongoSubscriptions).set_enabled("s", enabled=False)
    run_whole(scene.store, scene.harness.runtime())
    scene.store.part(MongoSubscriptions).set_enabled("s", enabled=True)


def _backfill(scene, store, runtime, **options):
    wanted = event_range("1d", None, None, scene.harness.now())
    request = operator_request("ann", "history", runtime.entropy.token())
    list(Backfill(store, runtime, "s", wanted, request, **options).run_tenant(scene.tenant))


def _backfilled_without_the_bot(scene):
    _history(scene)
    _backfill(scene, scene.harness.store, replace(scene.harness.runtime(), bots={}))


def _move(_scene, actor):
    for _ in _ORDER:
        run_slice(actor.store, actor.runtime)


def _run(scene, actor):
    run_queues(actor.faulty, actor.runtime, scene.tenant)


def _given_in_order(scene, name="s"):
    ran = [one.effect_id.split("|")[1] for one in scene.executions if one.ended]
    if tuple(dict.fromkeys(ran)) != _ORDER:
        yield f"the events ran as {ran}"
    for event in scene.raw("board_events"):
        if event.get("backfilled") != [name]:
            yield f"{event['_id']} records the backfills {event.get('backfilled')}"
    if not scene.raw("run_audit"):
        yield "the backfill has no audit record"


_play = partial(
    Play,
    promises=("E67", "E68"),
    rules=rules(replace(THING, backfilled=True)),
    bots=says(nothing, flow=Flow(queue="own", ordering_key=first_letter)),
    check=_given_in_order,
    recover=_run,
)
OF_BACKFILLS = (
    _play(
        name="backfill a subscription",
        prepare=_history,
        act=lambda scene, actor: _backfill(scene, actor.faulty, actor.runtime),
        sent_again=True,
        must_be_sent=True,
    ),
    _play(
        name="backfill a subscription again",
        prepare=_dropped,
        act=lambda scene, actor: _backfill(scene, actor.faulty, actor.runtime, again_for="history"),
        rules=rules(_DROPPED, replace(THING, sub_id=_REPEAT, backfilled=True)),
        check=partial(_given_in_order, name=_REPEAT),
        sent_again=True,
        must_be_sent=True,
    ),
    _play(
        name="backfill dropped launches",
        prepare=_dropped,
        act=lambda scene, actor: _backfill(scene, actor.faulty, actor.runtime),
        rules=rules(_DROPPED, replace(THING, sub_id=_REPLACEMENT, backfilled=True)),
        check=partial(_given_in_order, name=_REPLACEMENT),
        sent_again=True,
        must_be_sent=True,
    ),
    _play(name="move backfilled launches", prepare=_backfilled_without_the_bot, act=_move),
)
