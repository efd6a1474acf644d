"""Crash scenarios for endpoints that answer 410 or Retry-After. A bot raises the errors, and sends nothing."""

from datetime import timedelta

from outbox_core.engine.model.flow import Flow
from outbox_core.engine.pauses.scopes import PauseKind, Scope
from outbox_core.errors import RetryLater
from outbox_core.events.store.model import Backlog
from outbox_core.subscriptions.bots import Bot
from outbox_core.subscriptions.endpoints import EndpointGoneError
from outbox_core.subscriptions.pausing import resume_work, sweep_lifted
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from outbox_core.subscriptions.subscribing import update_subscription
from tests.engine.world import first_letter, run_queues
from tests.harness.examples import said
from tests.simulation.crash.plays import THING, Play, logged, rules
from tests.simulation.play import run_turn

_HOLD = timedelta(hours=1)


class _Webhook(Bot):
    sends_webhooks = True


def _gone(_run, _endpoint):
    raise EndpointGoneError("it answered 410")


def _throttling(run, endpoint):
    run.endpoints.hold(endpoint, _HOLD, "a test")
    raise RetryLater(_HOLD, "it answered 429")


def _move(scene, actor):
    """Give the subscription a working endpoint, and deliver its backlog."""
    store, runtime = actor.faulty, actor.runtime
    update_subscription(store, runtime, scene.tenant, "s", {"vars": {"url": "new"}}, lambda _: None)
    resume_work(store, runtime, Scope(PauseKind.SUBSCRIPTION, scene.tenant, "s"), said(by=actor.name))
    sweep_lifted(store, runtime)
    subscriptions = store.tenant(scene.tenant).part(MongoSubscriptions)
    if due := subscriptions.due_deliveries(Backlog("", 0), ["bot"]).get("s"):
        subscriptions.advance_deliveries(due, scene.harness.now() - _HOLD)
    run_queues(store, runtime, scene.tenant)


def _deliver_and_move(scene, actor):
    run_turn(actor.store, actor.runtime)
    run_queues(actor.faulty, actor.runtime, scene.tenant)
    _move(scene, actor)


def _in_order(scene):
    accepted = [one.effect_id.split("|")[1] for one in scene.executions if one.ended and not one.failed]
    if list(dict.fromkeys(accepted)) != ["a1", "a2"]:
        yield f"the endpoint accepted {accepted}"


def _play(name, refuse):
    def deliver(run, url):
        if url == "former":
            endpoint = f"{run.tenant}/{url}"
            run.endpoints.require_open(endpoint)
            refuse(run, endpoint)

    bot = _Webhook(bot_id="bot", function=deliver, flow=Flow(ordering_key=first_letter))
    return Play(
        name=name,
        promises=("E71",),
        prepare=logged("a1", "a2", vars={"url": "former"}),
        act=_deliver_and_move,
        rules=rules(THING),
        bots=lambda _scene, _actor: {"bot": bot},
        check=_in_order,
        recover=_move,
    )


OF_WEBHOOKS = (_play("an endpoint is gone", _gone), _play("an endpoint asks for a pause", _throttling))
