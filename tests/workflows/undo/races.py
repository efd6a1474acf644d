"""Generated workflows in which a stop races with the ending of one task, the subject, and what every party is told.

A program nests the subject in callers, chains, chords and links. `violations` uses only what `run` has observed.
"""

import contextvars
import random
from contextlib import closing, contextmanager
from itertools import count, product
from typing import NamedTuple

from celery import Celery, chain, chord, group, signals

from outbox_core import DurableTask, install
from outbox_core.operations.tasks.sweeping import sweep_tasks
from outbox_core.settings import Settings
from outbox_core.testing import OutboxTest
from tests.workflows.driver import OPERATOR

STOPS = ("revoke", "cancel", "terminate", "deadline", "deadline, then revoke", "revoke, then deadline", "expiry")
MOMENTS = ("queued", "asleep", "in a step", "after the last step")
ENDINGS = ("return", "raise", "throw", "retry", "replace")
PLACES = ("caller", "caller of a group", "chain", "chain to a group", "chain to a chord", "chord", "link")
_RESULTS = {"succeeded": "SUCCESS", "failed": "FAILURE", "raised": "FAILURE", "cancelled": "REVOKED"}
_ERRORS = {"raise": "LookupError", "throw": "PermissionError"}


class Race(NamedTuple):
    stop: str
    moment: str
    ending: str
    places: tuple[str, ...]
    """What surrounds the subject, the innermost first."""
    backend: str


def races(seed):
    """Return each stop at each moment with each ending. The seed chooses their places."""
    dice = random.Random(f"races {seed}")  # noqa: S311 - no secret
    found = []
    for stop, moment, ending in product(STOPS, MOMENTS, ENDINGS):
        if stop != "expiry" or moment == "queued":
            outer = dice.choices([place for place in PLACES if place != "link"], k=dice.randint(0, 2))
            places = (PLACES[(seed + len(found)) % len(PLACES)], *outer)
            found.append(Race(stop, moment, ending, places, dice.choice(("outbox", "cache+memory://"))))
    return found


def run(race):
    """Run a race in memory, and return what was observed."""
    app = Celery("races", broker="memory://", backend=race.backend, task_cls=DurableTask, set_as_current=False)
    workflow = _Workflow(app, race)
    settings = Settings(mongo_url="mongodb://127.0.0.1:1", hints=False)
    with closing(install(app, settings)), OutboxTest(app=app, bots={}, real_clock=False) as kit, workflow.listening():
        return workflow.observe(kit)


class _Workflow:
    _numbers = count()

    def __init__(self, app, race):
        self.app = app
        self.race = race
        self.number = next(self._numbers)  # All apps share the memory of the cache backend.
        self.kit = None
        self.ids = {}
        self.log = []
        self.told = {}
        self.is_stopped = None
        """Whether a request to stop the subject was accepted, or None until the moment has come."""
        self.register()

    def register(self):
        options = {"bind": True, "shared": False, "default_retry_delay": 1}

        @self.app.task(name="subject", throws=(PermissionError,), **options)
        def subject(task):
            return self.subject(task)

        @self.app.task(name="caller", **options)
        def caller(task, name, canvas):
            try:
                task.step.call("call", self.app.signature(canvas))
            except Exception as error:  # noqa: BLE001 - it is compared later
                self.told[name] = type(error).__name__
            else:
                self.told[name] = "result"

        @self.app.task(name="note", **options)
        def note(_task, name):
            self.log.append(name)

    def subject(self, task):
        task.step.add_undo("charge", self.app.tasks["note"].si("undo"))
        task.step.run("add", self.log.append, "undo added")
        task.step.sleep("sleep", 60)
        task.step.run("charge", self.reach, "in a step")
        self.reach("after the last step")
        if self.race.ending == "retry" and not task.request.retries:
            raise task.retry()
        if self.race.ending == "replace":
            task.replace(self.app.tasks["note"].si("subject"))
        if self.race.ending in _ERRORS:
            raise LookupError if self.race.ending == "raise" else PermissionError
        return "subject"

    def signature(self, name, task="note", *args):
        self.ids[name] = f"{name.replace(' ', '-')}-{self.number}"
        return self.app.tasks[task].si(name, *args).set(task_id=self.ids[name])

    def canvas(self):
        options = {"deadline": "1h"} if "deadline" in self.race.stop else {}
        options |= {"expires": 600} if self.race.stop == "expiry" else {}
        canvas = self.app.tasks["subject"].si().set(countdown=10, **options)
        canvas.link_error(self.app.tasks["note"].si("error link"))
        for depth, place in enumerate(self.race.places):
            canvas = self.surrounded(canvas, place, depth)
        return canvas

    def surrounded(self, inner, place, depth):
        def one(name):
            return self.signature(f"{name} {depth}")

        if place == "link":
            inner.link(one("next"))
            return inner
        if place.startswith("caller"):
            called = inner if place == "caller" else group(inner, one("sibling"), app=self.app)
            return self.signature(f"caller {depth}", "caller", called)
        if place == "chord":
            return chord([inner, one("sibling")], one("next"), app=self.app)
        if place == "chain":
            return chain(inner, one("next"), one("next but one"), app=self.app)
        after = [one("next but two")] if place == "chain to a chord" else []
        return chain(inner, group(one("next"), one("next but one"), app=self.app), *after, app=self.app)

    @contextmanager
    def listening(self):
        def revoked(sender, **_):
            self.log += ["task_revoked"] * (sender.name == "subject")

        signals.task_revoked.connect(revoked)
        try:
            yield
        finally:
            signals.task_revoked.disconnect(revoked)

    def reach(self, moment):
        if moment == self.race.moment and self.is_stopped is None:
            self.is_stopped = False
            for stop in self.race.stop.split(", then "):
                contextvars.Context().run(self.stop, stop)

    def stop(self, how):
        outbox = self.app.outbox
        if how in {"deadline", "expiry"}:
            self.kit.advance("61m")
            sweep_tasks(outbox.store, outbox.runtime)
        elif how == "revoke":
            self.is_stopped = bool(outbox.revoke(self.stored().task_id))
        else:
            self.is_stopped = bool(outbox.find_tasks(self.stored().task_id).change(how, **OPERATOR).settled)

    def stored(self):
        if "subject" not in self.ids:
            self.ids["subject"] = next(iter(self.app.outbox.find_tasks(name="subject"))).task_id
        return self.app.outbox.task(self.ids["subject"]).task

    def observe(self, kit):
        self.kit = kit
        self.canvas().delay()
        kit.drain_and_run_all()
        self.stored()
        self.reach("queued")
        kit.run_for("20s")
        self.reach("asleep")
        kit.run_for("5m")
        results = {name: self.app.AsyncResult(task_id) for name, task_id in self.ids.items()}
        return {
            "state": str(self.stored().state),
            "results": {name: result.state for name, result in results.items()},
            "told": self.told,
            "log": self.log,
            "is_stopped": self.is_stopped,
        }


def violations(race, seen):
    state, results, log = seen["state"], seen["results"], seen["log"]
    ending = {"succeeded": "result", "cancelled": "TaskRevokedError"}.get(state, _ERRORS.get(race.ending))
    callers = [depth for depth, place in enumerate(race.places) if place.startswith("caller")]
    inner = range((*callers, len(race.places))[0])
    follow_ons = [name for name in results if name.startswith("next") and int(name[-1]) in inner]
    if results["subject"] != _RESULTS.get(state):
        yield f"the subject is {state}, but its result is {results['subject']}"
    if log.count("undo") != ("undo added" in log and state != "succeeded"):
        yield f"the subject is {state}, and was undone {log.count('undo')} times"
    if log.count("task_revoked") != (state == "cancelled") and race.ending != "replace":
        yield f"the subject is {state}, and task_revoked was sent {log.count('task_revoked')} times"
    if 0 in callers and seen["told"].get("caller 0") != ending:
        yield f"the subject is {state}, but its caller got {seen['told'].get('caller 0')}"
    if seen["is_stopped"] and (ran := set(follow_ons).intersection(log)):
        yield f"{ran} ran after the stop"
    if state == "succeeded" and not seen["is_stopped"] and set(results.values()) != {"SUCCESS"}:
        yield f"the subject has succeeded and nobody has stopped it, but the results are {results}"
    has_failed = results["subject"] == "FAILURE"
    is_late = state == "cancelled" and race.stop.startswith("deadline") and not seen["is_stopped"]
    allowed = {0, int(has_failed)} if seen["is_stopped"] else {int(has_failed or is_late)}
    if log.count("error link") not in allowed:
        yield f"the subject is {state}, and its error link ran {log.count('error link')} times"
    if not has_failed:  # As in Celery, a failure does not reach links and groups. A retry can still call them.
        yield from (f"{name} is still PENDING" for name, result in results.items() if result == "PENDING")
    for name in follow_ons:
        if (name in log) != (results[name] == "SUCCESS"):
            yield f"{name} has run {log.count(name)} times, and is {results[name]}"
