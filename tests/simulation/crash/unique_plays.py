"""Crash scenarios for unique and debounced calls."""

import json

from outbox_core.events.transaction import run_in_transaction
from outbox_core.tasks.sending.calls import build_call
from outbox_core.tasks.sending.storing import enqueue_tasks
from tests.simulation.crash.plays import CLAIM, Play
from tests.simulation.crash.task_plays import _run, _tasks, _write_card, step


def _call(scene, name, **options):
    return [build_call(step, scene.tenant, (name,), None, {"task_id": name, "unique_key": "key", **options})]


def _stored(*names, **options):
    def prepare(scene):
        actor = scene.actor("earlier")
        for name in names:
            enqueue_tasks(actor.faulty, actor.runtime, _call(scene, name, **options))

    return prepare


def _send(**options):
    def act(scene, actor):
        enqueue_tasks(actor.faulty, actor.runtime, _call(scene, "second", **options))
        _run(scene, actor)

    return act


def _send_in_transaction(scene, actor):
    def body(transaction):
        enqueue_tasks(actor.faulty, actor.runtime, _call(scene, "second", debounce=1), transaction)
        _write_card(actor, transaction)

    run_in_transaction(actor.store, actor.runtime, body)


def _ran(*allowed):
    """Check the id and argument of each task. A waiting task may have started before a delayed call was made."""

    def check(scene):
        rows = [row for row in scene.raw("trigger_effects") if row.get("outcome") != "relayed"]
        found = {row["event_id"]: json.loads(row["message"])["args"][0] for row in rows}
        if {task_id.partition("@")[0]: value for task_id, value in found.items()} not in allowed:
            yield f"the tasks and their arguments are {found}"
        if any(row.get("outcome") != "delivered" for row in rows) or dict(scene.task_runs).keys() != found.keys():
            yield f"the runs {scene.task_runs} do not match the rows"
        if sum(1 + row.get("merged_calls", 0) for row in rows) > 2:
            yield "a call was stored twice"

    return check


def _only_if_committed(scene):
    return (_ran({"first": "second"}, _BOTH) if scene.raw("board_cards") else _ran({"first": "first"}))(scene)


def _play(name, prepare, check, act, **more):
    fixed = {"rules": lambda _: (), "tasks": _tasks, "promises": ("T14",), "claims": CLAIM if act is _run else ""}
    return Play(name=name, prepare=prepare, act=act, check=check, **fixed, **more)


_BOTH = {"first": "first", "second": "second"}
_REPEATED = {"sent_again": True, "must_be_sent": True}
OF_UNIQUE = (
    _play("unique call", _stored(), _ran({"second": "second"}), _send(), **_REPEATED),
    _play("unique duplicate", _stored("first"), _ran({"first": "first"}, _BOTH), _send(), **_REPEATED),
    _play("unique run", _stored("first", "second"), _ran({"first": "first"}), _run),
    _play("debounced call", _stored("first"), _ran({"first": "second"}, _BOTH), _send(debounce=1), **_REPEATED),
    _play("debounced call in a transaction", _stored("first"), _only_if_committed, _send_in_transaction),
)
