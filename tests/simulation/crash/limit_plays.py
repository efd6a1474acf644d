"""Crash scenarios for calls with several limits, for their lines, and for the sweep of limiters.

Recovery deletes no document. It lets hours pass for the limiters, so a call that a crash has stranded never runs.
"""

from collections import Counter
from datetime import datetime, timedelta
from weakref import WeakKeyDictionary

from celery import Celery

from outbox_core import DurableTask, Limit, Outbox
from outbox_core.engine.limits.charges import Key
from outbox_core.engine.limits.claiming.admission import Admission
from outbox_core.engine.limits.claiming.upkeep import sweep_limits
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.running.app_tasks import AppTasks
from outbox_core.tasks.sending.calls import build_call
from outbox_core.wiring import ProcessResources
from tests.engine.world import run_queues
from tests.simulation.crash.plays import Play, nothing

_HOUR = timedelta(hours=1, seconds=30)
_OPERATOR = {"by": "ann", "why": "a test"}
_BACKLOG = 18
"""More calls than the first read of a claim returns."""

_app = Celery("crash-limits", broker="memory://", task_cls=DurableTask, set_as_current=False)
_app.outbox = Outbox.local(bots={})

_TOKENS = Limit("crash-tokens", rate_limit="10/h", burst=10)
_USERS = Limit("crash-users", rate_limit="1/h", concurrency=1, per_key=True)
_HOSTS = Limit("crash-hosts", concurrency=_BACKLOG, per_key=True)
_IMPORTS = Limit("crash-imports", concurrency=1, per_key=True, until="finished")

_ask = _app.task(name="ask", shared=False, limit=[_TOKENS.using(cost=3), _USERS.using(key=str)])(nothing)
_visit = _app.task(name="visit", shared=False, limit=_USERS.using(key=str))(nothing)
_crawl = _app.task(name="crawl", shared=False, limit=_HOSTS.using(key=str))(nothing)
_load = _app.task(name="load", shared=False, limit=_IMPORTS.using(key=str))(nothing)
_export = _app.task(name="export", shared=False, concurrency=_BACKLOG, per_tenant=True)(nothing)

_hours = WeakKeyDictionary()
"""How many hours have passed in each scene."""


def _calls(task, keys):
    def prepare(scene):
        calls = [build_call(task, scene.tenant, (key,), None, {"task_id": f"{key}{n}"}) for n, key in enumerate(keys)]
        scene.store.effects.enqueue(calls)

    return prepare


def _limiter(limit, key):
    return limit.quota.limiter_key("", Key.of(key).digest)


def _queue(task):
    return task.outbox_flow.separate_queue("celery", task.name)


def _earlier(value):
    if isinstance(value, dict):
        return {name: _earlier(one) for name, one in value.items()}
    if isinstance(value, list):
        return list(map(_earlier, value))
    return value - _HOUR if isinstance(value, datetime) else value


def _pass_an_hour(scene):
    _hours[scene] = _hours.get(scene, 0) + 1
    for document in scene.harness.raw("limiters"):
        scene.harness.put_raw("limiters", _earlier(document))


def _run(scene, actor):
    """Run what is due, and fail if an hourly key has had more starts than hours."""
    run_queues(actor.faulty, actor.runtime, scene.tenant)
    hourly = [row for row in scene.raw("trigger_effects") if row["bot_id"] in {_ask.name, _visit.name}]
    starts = Counter(row["event_id"][0] for row in hourly if row["state"] == "done")
    assert max(starts.values(), default=0) <= _hours.get(scene, 0) + 1, f"a rate was exceeded: {starts}"


def _read_lines(scene, actor, task):
    Admission(actor.faulty, actor.runtime, str(StoredQueue.parse(_queue(task)).parked)).claim([scene.tenant], 1)


def _recover(scene, actor):
    actor.store.effects.reclaim()
    _run(scene, actor)
    _pass_an_hour(scene)


def _recover_with_sweep(scene, actor):
    _sweep(actor)
    _recover(scene, actor)


def _sweep(actor):
    sweep_limits(actor.faulty, actor.runtime, actor.faulty.maintenance.due_queues())


def _report_and_give_back(scene, actor):
    """Claim a call whose key is held after its first permit, which is then given back. Then correct a cost."""
    limiters = actor.faulty.limiters
    grant = limiters.grant

    def grant_and_hold(requests):
        granted = grant(requests)
        scene.store.effects.hold_limiter(_limiter(_USERS, "a"), timedelta(minutes=30), "a task")
        return granted

    limiters.grant = grant_and_hold
    store = _WithLimiters(actor.faulty, limiters)
    Admission(store, actor.runtime, _queue(_ask)).claim([scene.tenant], 1)
    limiters.add_cost(_TOKENS.quota.key, 5)
    limiters.add_cost(_TOKENS.quota.key, -5)


class _WithLimiters:
    def __init__(self, store, limiters):
        self._store = store
        self.limiters = limiters

    def __getattr__(self, name):
        return getattr(self._store, name)


def _park_a_backlog(scene, actor):
    actor.store.effects.hold_limiter(_limiter(_HOSTS, "a"), timedelta(minutes=30), "a task")
    Admission(actor.faulty, actor.runtime, _queue(_crawl)).claim([scene.tenant], 1)


def _retire_and_park_again(scene, actor):
    """Empty a line and retire it. Then send another call of its key, which is parked just before the sweep."""
    _run(scene, actor)
    _pass_an_hour(scene)
    _run(scene, actor)
    _pass_an_hour(scene)
    _read_lines(scene, actor, _visit)
    actor.store.effects.hold_limiter(_limiter(_USERS, "a"), timedelta(minutes=30), "a task")
    actor.store.effects.enqueue([build_call(_visit, scene.tenant, ("a",), None, {"task_id": "another"})])
    _run(scene, actor)
    _sweep(actor)


def _lose_a_line(scene, actor):
    _run(scene, actor)
    for document in scene.harness.raw("limiters"):
        if "of_queue" in document:
            scene.harness.remove_raw("limiters", document["_id"])
    _sweep(actor)


def _unpark_and_wake(scene, actor):
    """Park a tenant's calls, and make the writes with which an upgrade and an operator reach them."""
    key = _export.outbox_flow.quotas(_export.name)[0].limiter_key(scene.tenant)
    actor.store.effects.hold_limiter(key, timedelta(minutes=30), "a task")
    _run(scene, actor)
    Admission(actor.faulty, actor.runtime, str(StoredQueue.parse(_queue(_export)).parked)).time_to_start(scene.tenant)
    actor.faulty.limiters.mark_divided([key])
    actor.faulty.lines.unpark(_queue(_export))


def _operate(scene, actor):
    """Change a key that has a line, forgive the debt of the whole limit, and reset the key."""
    _run(scene, actor)
    outbox = Outbox.local(bots={})
    outbox._resources.swap(ProcessResources(actor.faulty, actor.runtime, None, None))
    outbox.set_limit(_USERS.name, key="a", concurrency=2, **_OPERATOR)
    actor.faulty.limiters.add_cost(_TOKENS.quota.key, 12)
    outbox.reset_limit(_TOKENS.name, **_OPERATOR)
    outbox.reset_limit(_USERS.name, key="a", **_OPERATOR)


def _delivered_and_swept(scene):
    if (outcomes := {row.get("outcome") for row in scene.raw("trigger_effects")}) != {"delivered"}:
        yield f"the calls ended as {outcomes}"
    sweeper = scene.actor("sweeper")
    _pass_an_hour(scene)
    for task in (_ask, _visit, _crawl, _load, _export):
        _read_lines(scene, sweeper, task)
    _pass_an_hour(scene)
    _sweep(sweeper)
    if left := [one["_id"] for one in scene.harness.raw("limiters") if "|" in one["_id"] and not one.get("override")]:
        yield f"the sweep has left {left}"


def _play(name, prepare, act, recover=_recover, promises=("F02", "F06")):
    return Play(
        name=name,
        promises=promises,
        prepare=prepare,
        act=act,
        rules=lambda _: (),
        tasks=lambda _: AppTasks(_app),
        check=_delivered_and_swept,
        recover=recover,
    )


OF_LIMITS = (
    _play("several limits", _calls(_ask, "aab"), _run),
    _play("a permit that is given back", _calls(_ask, "a"), _report_and_give_back),
    _play("a backlog that is parked", _calls(_crawl, "a" * _BACKLOG), _park_a_backlog),
    _play("a retired line", _calls(_visit, "aa"), _retire_and_park_again),
    _play("a lost line", _calls(_visit, "aa"), _lose_a_line, _recover_with_sweep),
    _play("a tenant's line", _calls(_export, "a" * _BACKLOG), _unpark_and_wake),
    _play("a permit that lasts until the end", _calls(_load, "aa"), _run, promises=("F08",)),
    _play("an override of a key", _calls(_ask, "aa"), _operate),
)
