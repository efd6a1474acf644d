"""Move claimed work that this worker's code cannot run to a queue for the workers that have the right code.

Suppose that `confirm` is renamed to `invoice`, and that worker A still has the old release. Worker B, which has the new
one, claims a call of `confirm`. B moves the call to a *left queue*, a stored queue that is named after the code that is
needed, and ignores that queue for a while. A claims the call there. Whenever B looks at the queue again it decides
anew, so the call is not stranded if A has gone.

The same happens if B has the task, but the event matches only another version of the task's `on`. A call that names no
queue is moved to the default queue of the service that it belongs to.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from typing import TYPE_CHECKING, Any

from outbox_core.engine.extending import Gate
from outbox_core.engine.model.call_messages import read_message
from outbox_core.engine.model.effect import Attributes, Effect, Snapshot
from outbox_core.engine.model.flow import Placement
from outbox_core.engine.model.outcomes import Rerouted
from outbox_core.errors import AccessDeniedError
from outbox_core.events.model import Event
from outbox_core.events.store.log import MongoEventLog
from outbox_core.events.subscriptions import failing_term
from outbox_core.subscriptions.moving import is_untouched, may_have_started
from outbox_core.subscriptions.store.declarations import MongoDeclarations
from outbox_core.subscriptions.versions import declares, reporting, versions_of
from outbox_core.tasks.ownership import queue_of_owner

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.engine.extending import Redirect
    from outbox_core.engine.model.job import Job
    from outbox_core.engine.model.workers import Worker
    from outbox_core.engine.store.store import Store
    from outbox_core.events.store.model import Declaration
    from outbox_core.subscriptions.runtime import Runtime


class LeavingGate(Gate):
    """The gate that moves the jobs which need other code to the workers that have it."""

    def __init__(self, store: Store, runtime: Runtime) -> None:
        self._store = store
        self._runtime = runtime

    def redirect(self) -> Redirect:
        """Return the function that decides where each job of one claim belongs."""
        return Leaving(self._store, self._runtime).outcome


class Leaving:
    """Decides which jobs of one claim belong to other workers.

    It reads the workers' reports and the declarations at most once. Work that this worker's code subscribes to usually
    costs no command.
    """

    def __init__(self, store: Store, runtime: Runtime) -> None:
        self._store = store
        self._runtime = runtime

    def outcome(self, job: Job) -> Rerouted | None:
        """Return the outcome that moves a job to other workers' queue, or None if this worker keeps it.

        May raise TransientError.
        """
        effect = job.effect
        if owner := queue_of_owner(self._store, self._runtime, effect):
            return Rerouted(Placement(str(replace(effect.queue, name=owner)), effect.rank))
        with suppress(AccessDeniedError):  # Without their reports, no other workers are known.
            if code := self._needed_code(job):
                queue = str(effect.queue.left_for(code))
                self._ignore(queue, job)
                if code == effect.name and effect.queue.key:  # The task's workers move it back there.
                    self._ignore(str(effect.queue), job)
                return Rerouted(Placement(queue, effect.rank))
        return None

    def _ignore(self, queue: str, job: Job) -> None:
        """Stop this worker from claiming from a stored queue for a while."""
        self._runtime.controls.note_unknown(self._runtime.named_queue(queue), job.claimed_at)

    def _needed_code(self, job: Job) -> str:
        """Return the name of the task, or the token of the `on`, that the job needs and this worker lacks.

        Returns "" if this worker should keep the job.
        """
        effect = job.effect
        if self._runtime.bots.get(effect.name) or (effect.call and effect.call.revoked):
            return ""
        if effect.queue.version.isdecimal():  # The workers with its version would move it back.
            return ""
        sub_id = _subscription_of(effect)
        task = self._runtime.tasks.get(effect.name)
        if task is None:
            return effect.name if (sub_id or effect.call) and self._others_have(effect) else ""
        if sub_id != effect.name:  # A tenant's own subscription has no version in the code.
            return ""
        attributes = self._event_attributes(job)
        if attributes is None or declares(task, attributes):
            return ""
        return self._stored_version(effect, attributes) or self._succeeded_version(effect, attributes)

    def _others_have(self, effect: Effect) -> bool:
        """Return whether a live worker of the effect's queue has its code. For a match, a dead worker counts too."""
        if any(effect.name in (*worker.tasks, *worker.bots) for worker in self._consumers(effect)):
            return True
        # Otherwise the match would be postponed, and would run late after the task's workers have restarted.
        return effect.call is None and any(effect.name in one.tasks for one in self._workers if not one.alive)

    def _succeeded_version(self, effect: Effect, attributes: Attributes) -> str:
        """Return the token of a predecessor whose handover will move this work to a successor, or "".

        A drain can store work for `confirm` just after its version was dropped. The next handover gives the event to
        `invoice`, so the work waits in the left queue until then.
        """
        tokens = [
            predecessor.token
            for declaration in self._declarations.values()
            for predecessor in declaration.subscription.predecessors
            if predecessor.sub_id == effect.name and predecessor.moves(attributes)
        ]
        if not tokens or self._may_stay(effect, successors=tokens.count(tokens[0])):
            return ""
        return tokens[0]

    def _may_stay(self, effect: Effect, successors: int) -> bool:
        """Return whether a handover might not move a call, now or once other calls have been merged into it."""
        if effect.call is None:
            return False
        task = self._runtime.tasks.get(effect.name)
        if task and task.is_unique:
            return True
        stored = self._store.tenant(effect.tenant_id).effects.stored([effect.effect_id])
        if successors > 1 and any(map(may_have_started, stored.values())):
            return True
        return not all(map(is_untouched, stored.values()))

    def _stored_version(self, effect: Effect, attributes: Attributes) -> str:
        """Return the token of a stored version that matches the event, and is served or about to end, or ""."""
        declaration = self._declarations.get(effect.name)
        if declaration is None or not declaration.subscription.enabled:
            return ""
        versions = versions_of(declaration.subscription)
        tokens = [token for token, match in versions.items() if failing_term(match, attributes) is None]
        served = [token for token in tokens if reporting(self._consumers(effect), token)]
        # A version without a live worker is dropped soon, and its work may then be handed over to another task.
        service = self._runtime.service
        live = [worker for worker in self._workers if worker.alive and not worker.service.differs_from(service)]
        ending = [token for token in tokens if not reporting(live, token)]
        return next(iter(served or ending), "")

    def _event_attributes(self, job: Job) -> Attributes | None:
        """Return the attributes of the job's event, or None if they are not available.

        A call has its event as its argument, so the log is read only if the argument is large or not JSON.
        """
        effect = job.effect
        if effect.call is None or effect.call.origin is None:
            return effect.attributes
        with suppress(LookupError, TypeError):
            return _attributes_in(read_message(effect.call.message)["args"][0])
        event_id = effect.call.origin.event_id
        event = self._store.tenant(effect.tenant_id).part(MongoEventLog).get([event_id]).get(event_id)
        return event.attributes if isinstance(event, Event) else None

    def _consumers(self, effect: Effect) -> list[Worker]:
        """Return the live workers that consume the effect's Celery queue."""
        return [worker for worker in self._workers if worker.alive and worker.consumes(effect.queue.name)]

    @cached_property
    def _workers(self) -> Sequence[Worker]:
        return self._store.workers.all()

    @cached_property
    def _declarations(self) -> Mapping[str, Declaration]:
        return self._store.part(MongoDeclarations).all()


def _subscription_of(effect: Effect) -> str:
    """Return the subscription that an effect runs for, or ""."""
    if effect.call is None:
        return effect.sub_id
    return effect.call.origin.sub_id if effect.call.origin else ""


def _attributes_in(event: Mapping[str, Any]) -> Attributes:
    """Return the attributes that subscriptions match, from the dict that a task gets as its event.

    Raises LookupError or TypeError if a retry has passed another value instead.
    """
    snapshot = Snapshot(
        state=str(event["state"]),
        labels=tuple(map(str, event["labels"])),
        repo=str(event["repo"]),
        author=str(event["author"]),
    )
    return Attributes(source=event["source"], type=event["type"], action=str(event["action"]), snapshot=snapshot)
