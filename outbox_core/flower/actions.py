"""Operator actions, and the page on which each is confirmed with a reason."""

from __future__ import annotations

import secrets
from collections import defaultdict
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any
from urllib.parse import parse_qsl

from tornado.web import RequestHandler

from outbox_core.common.limits import DEFAULT_RATE, as_duration
from outbox_core.engine.limits.controls import OVERRIDABLE
from outbox_core.engine.model.dead_letters import SettleReport, delivery_of, require_rate
from outbox_core.engine.model.operator_request import operator_request
from outbox_core.engine.pauses.scopes import PauseKind, Scope
from outbox_core.errors import InvalidInputError, LimitNotFoundError
from outbox_core.flower.display import short
from outbox_core.flower.event_pages import event_filters, event_query
from outbox_core.flower.forms import FormPage
from outbox_core.flower.limit_pages import limit_part
from outbox_core.flower.pages import DEAD_FILTERS, find_letters
from outbox_core.flower.task_pages import TASK_FILTERS
from outbox_core.operations.explain.history import wait_text
from outbox_core.operations.limits.api import longer_hold, parse_values
from outbox_core.operations.pausing import longer_pause
from outbox_core.operations.tasks.changes import TaskAction, states_for
from outbox_core.operations.tasks.lookup import rows_by_id
from outbox_core.operations.tasks.names import unknown_scope
from outbox_core.operations.tasks.pausing import task_scope
from outbox_core.operations.tasks.signals import parse_value, require_unmasked, send_audited
from outbox_core.subscriptions.bots import registry
from outbox_core.tasks.display import MAX_PAYLOAD_CHARS, name_mask
from outbox_core.tasks.ids import new_task_id
from outbox_core.tasks.states import TaskState
from outbox_core.tasks.task import is_durable

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Mapping
    from datetime import datetime

    from outbox_core.flower.jobs import ActionRun
    from outbox_core.operations.tasks.detail import TaskDetail
    from outbox_core.operations.tasks.errors import ErrorGroups


_SHOWN_CAUSES = 5
_TYPED_FIELDS = frozenset(
    {
        "why", "value", *OVERRIDABLE, "duration", "shorten", "rate", "despite", "from_step", "from_start",
        "accept_changes", "without_undo",
    }
)  # fmt: skip
_PREVIEW: dict[str, Any] = {"by": "preview", "why": "preview", "dry_run": True}
_TASKS_DONE = {
    "retry": "retried",
    "run": "made due",
    "end-wait": "woken",
    "accept": "continued with their changes",
    "cancel": "cancelled",
    "terminate": "terminated",
    "again": "called again",
}
_SHOWN_VERBS = {"replay": "retry", "discard": "cancel"}
_TASKS_UNCHANGED = {
    "cancel": "no longer in that state, or running and not a task",
    "again": "already called again for this reason",
}
_SCHEDULE_DONE = {"pause": "Paused.", "resume": "Resumed.", "run": "The task will be called now."}
_LIMIT_DONE = {"set": "Changed.", "hold": "Held.", "release": "Released.", "reset": "Reset."}


@dataclass(frozen=True, slots=True)
class _Action:
    """`run` takes the job, `by` and `why`, and returns a summary. `back` is the page that shows the result.

    An action on many items has a `preview` that counts them. Its `until` is posted as the parameter `bound`.
    `paused` is what it would pause, and `longer` describes a pause or hold that it might shorten. For a retry,
    `errors` groups the errors of the tasks that had failed by a time.
    """

    title: str
    target: dict[str, Any]
    back: str
    run: Callable[..., str]
    preview: Callable[[], SettleReport] | None = None
    bound: str = ""
    paused: Scope | None = None
    longer: str = ""
    errors: Callable[[datetime | None], ErrorGroups] | None = None


class ActionPage(FormPage):
    """GET previews an action, and POST starts it."""

    template = "action"

    def _typed_fields(self) -> Container[str]:
        return _TYPED_FIELDS - {"duration"} if self.given("do") == "pause" else _TYPED_FIELDS

    def _variables(self) -> dict[str, Any]:
        action = self._action()
        verb, scope = [*self.given("do").rsplit("-", 1), ""][:2]
        counted = action.preview and self.count(("preview", self.request.query), partial(_preview, action))
        # A cached count has resolved an age, such as `since=1h`, a moment earlier.
        action, preview, errors = counted or (action, None, None)
        about: dict[str, object] = {}
        detail = None
        if "id" in action.target and not delivery_of(action.target["id"]):
            detail = self.outbox.task(action.target["id"], action.target.get("tenant"))
            arguments = short(detail.arguments, MAX_PAYLOAD_CHARS)
            about = {"call": f"{detail.task.name}({arguments})", "state": detail.task.state}
            if detail.task.held_at and detail.explanation.wait:
                about |= {"open_wait": detail.explanation.wait.name, "held_at": detail.task.held_at}
            elif verb == "end-wait" and detail.explanation.wait:
                about["wait"] = wait_text(detail.explanation.wait)
            elif detail.task.state is TaskState.FAILED:
                about["error"] = detail.task.error
        elif scope == "schedule":
            schedule = self.outbox.task_schedule(action.target["schedule"])
            call = f"{schedule.task}({schedule.arguments})"
            about = {"call": call, "when": schedule.when, "state": schedule.state}
        elif scope == "limit":
            about = self._about_limit()
        elif action.paused is not None:
            loaded = [name for name, task in self.capp.tasks.items() if is_durable(task)]
            about["warning"] = unknown_scope(
                self.outbox.store, action.paused, [*loaded, *(bot.bot_id for bot in registry)]
            )
        return {
            "action": action,
            "verb": verb,
            "about": about,
            "preview": preview,
            "errors": errors,
            "steps": self._restart_labels(detail) if detail and verb == "retry" else (),
            "left_alone": _by_reason(preview.failures) if preview else {},
            "rate": DEFAULT_RATE,
            "refresh": int(action.preview is not None and preview is None),
        }

    def _restart_labels(self, detail: TaskDetail) -> list[str]:
        """Return the steps from which a task can be retried: its started calls, and the finished steps."""
        rows = rows_by_id(self.outbox.store, [detail.task.effect_id])
        failed = [name_mask(row)(step.label) for row in rows for step in row.set_aside_steps if step.started_id]
        started = [call.label for call in detail.explanation.started]
        return list(dict.fromkeys([*failed, *started, *(step.label for step in detail.explanation.steps)]))

    def _about_limit(self) -> dict[str, object]:
        limit = self.outbox.limit(self.given("name"), **limit_part(self))
        setting = limit.setting
        about = {
            "key": setting.key is not None and setting.key_label,
            "allows": setting.text,
            "debt": setting.debt_text,
            "tasks": ", ".join(task.name for task in limit.tasks),
        }
        return {name: value for name, value in about.items() if value}

    def _prepare(self, job: ActionRun) -> Callable[..., str]:
        action = self._action()
        if action.bound and "id" not in action.target and not self.filters(action.bound):
            raise InvalidInputError(f"{action.bound}: is required, so that work after the preview is left alone")
        job.title, job.back = action.title, action.back
        if action.longer and not self.given("shorten"):
            return lambda **_request: f"Unchanged: {action.longer}."
        return partial(action.run, job)

    def _action(self) -> _Action:  # noqa: PLR0911 - one return per kind of action
        verb = self.given("do")
        if self._despite() and verb not in {"retry-tasks", "replay", "replay-all"}:
            raise InvalidInputError("despite: applies only to a retry")
        match verb:
            case "replay-all" | "discard-all":
                return self._settle_all(verb.removesuffix("-all"))
            case "retry-tasks" | "run-tasks" | "cancel-tasks" | "terminate-tasks" | "again-tasks" | "cancel" | "run":
                return self._change_tasks(verb.removesuffix("-tasks"))
            case "accept-tasks" | "end-wait-tasks":
                return self._change_tasks(verb.removesuffix("-tasks"))
            case "replay" | "discard":
                return self._settle_one(verb)
            case "again":
                return self._call_again()
            case "pause" | "resume":
                return self._change_pause(verb)
            case "pause-schedule" | "resume-schedule" | "run-schedule":
                return self._change_schedule(verb.removesuffix("-schedule"))
            case "set-limit" | "hold-limit" | "release-limit" | "reset-limit":
                return self._change_limit(verb.removesuffix("-limit"))
            case "erase-events":
                return self._erase_events()
            case "signal":
                return self._signal()
            case _:
                raise InvalidInputError(f"do: {verb!r:.40} is not an action")

    def _change_pause(self, verb: str) -> _Action:
        """Without a `kind`, the parameters are those of `outbox tasks pause`."""
        target = self.filters("kind", "tenant", "name", "queue", "duration")
        if "kind" not in target:
            scope = task_scope(target.get("name"), target.get("queue"), target.get("tenant"))
        elif target["kind"] in tuple(PauseKind):
            scope = Scope(PauseKind(target["kind"]), self.given("tenant"), self.given("name"))
        else:
            raise InvalidInputError(f"kind: {target['kind']!r:.40} is not a kind of pause")
        duration = as_duration(target["duration"], "duration") if "duration" in target else None
        if duration is not None and not duration:
            raise InvalidInputError("duration: must be above zero; leave it empty to pause until you resume")
        longer = longer_pause(self.outbox, scope, duration)

        def run(_job: ActionRun, *, by: str, why: str) -> str:
            if verb == "resume":
                changed = self.outbox.resume(scope, by=by, why=why).changed
                return "Resumed." if changed else "Unchanged: it was not paused."
            changed = self.outbox.pause(scope, by=by, why=why, duration=duration)
            return "Paused." if changed else "Unchanged: it was already paused."

        title = f"{verb.title()} {self.scope_text(scope)}"
        paused = scope if verb == "pause" else None
        return _Action(title, target, self.link("pauses"), run, paused=paused, longer=longer)

    def _change_schedule(self, verb: str) -> _Action:
        schedule = self.outbox.task_schedule(self.given("schedule"))
        change = getattr(self.outbox, f"{verb}_schedule")

        def run(_job: ActionRun, *, by: str, why: str) -> str:
            return _SCHEDULE_DONE[verb] if change(schedule.schedule_id, by=by, why=why) else "Unchanged."

        back = self.link("schedule", name=schedule.schedule_id)
        return _Action(f"{verb.title()} the schedule {schedule.name}", {"schedule": schedule.schedule_id}, back, run)

    def _change_limit(self, verb: str) -> _Action:
        target = {"name": self.given("name"), **limit_part(self)}
        options = parse_values({name: self.given(name) for name in OVERRIDABLE}) if verb == "set" else {}
        longer = ""
        if verb == "hold":
            options = {"duration": self.given("duration")}
            longer = longer_hold(self.outbox, target["name"], target, self.given("duration") or 0)
        change = partial(getattr(self.outbox, f"{verb}_limit"), **target, **options)

        def run(job: ActionRun, *, by: str, why: str) -> str:
            changed = change(by=by, why=why)
            try:
                self.outbox.limit(**target)
            except (LimitNotFoundError, InvalidInputError):  # Only what has been removed may have named it.
                job.back = self.link("limits")
            return "Unchanged." if changed is False else _LIMIT_DONE[verb]

        title = f"{'Change' if verb == 'set' else verb.title()} the limit {target['name']}"
        return _Action(title, target, self.link("limit", **target), run, longer=longer)

    def _signal(self) -> _Action:
        target = self.filters("id", "tenant", "signal")
        name = require_unmasked(self.given("signal"), "signal")
        value = parse_value(self.given("value") or "null", 'text needs double quotes, as in "yes"')
        task = self.outbox.task(self.given("id"), self.given("tenant") or None).task
        signal_id = secrets.token_hex(8)

        def run(_job: ActionRun, *, by: str, why: str) -> str:
            send = partial(self.outbox.signal, task.task_id, name, value, signal_id=signal_id, tenant=task.tenant_id)
            send_audited(self.outbox, task, send, operator_request(by, why, secrets.token_hex(8)))
            return "The signal is stored."

        return _Action("Send a signal", target, self.task_url(task.task_id, task.tenant_id), run)

    def _erase_events(self) -> _Action:
        filters = event_filters(self)
        if not filters:
            raise InvalidInputError("erase needs an event id or a filter")
        erase = event_query(self, filters).erase
        # The form carries an age as a time, so that it selects the events that were counted.
        target = {**filters, **self.filters("since", "until")}
        bound = self.filters("as_of")

        def run(job: ActionRun, *, by: str, why: str) -> str:
            job.report = erase(by=by, why=why, **bound, progress=partial(setattr, job, "report"), stopping=job.stopping)
            return _summary("erased", job.report, taken="already erased")

        back = self.link("events")
        if filters.keys() == {"event", "tenant"}:
            back = self.link("event", id=filters["event"], tenant=filters["tenant"])
        return _Action("Erase events", target, back, run, partial(erase, **_PREVIEW), "as_of")

    def _settle_all(self, verb: str) -> _Action:
        filters = self.filters(*DEAD_FILTERS)
        rate = require_rate(self.number("rate", DEFAULT_RATE))
        letters = find_letters(self.outbox, filters)
        options = self._without_undo() if verb == "discard" else self._despite()
        settle = partial(getattr(letters, verb), **options)

        def run(job: ActionRun, **request: str) -> str:
            job.report = settle(**request, rate=rate, progress=partial(setattr, job, "report"), stopping=job.stopping)
            return _summary(_TASKS_DONE[_SHOWN_VERBS[verb]], job.report)

        preview = partial(settle, **_PREVIEW)
        back = self.link("dead", kind=self.given("kind"))
        return _Action(f"{_SHOWN_VERBS[verb].title()} failed work", filters, back, run, preview, "until")

    def _change_tasks(self, verb: str) -> _Action:
        filters = self.filters("id", *TASK_FILTERS)
        if rows := RequestHandler.get_arguments(self, "row"):
            filters["row"] = " ".join(rows).strip()
        if not filters.get("row", True) or (verb == self.given("do") and "id" not in filters):
            raise InvalidInputError("nothing is selected")
        if self.given("do") == "cancel":  # Unlike "cancel-tasks", it never discards failed work.
            filters["state"] = ",".join(states_for(TaskAction.CANCEL, discard=False))
        query = self.find_tasks(filters)
        change: Callable[..., SettleReport] = partial(query.change, verb, **self._despite(), **self._without_undo())
        if verb == "accept":
            change = partial(query.change, "run", accept_changes=True)
        options = {"rate": require_rate(self.number("rate", DEFAULT_RATE)), **self.filters("as_of")}
        if verb == "retry":
            options |= {"from_start": bool(self.given("from_start")), "from_step": self.given("from_step") or None}
            change = partial(change, accept_changes=bool(self.given("accept_changes")))

        def run(job: ActionRun, **request: str) -> str:
            job.report = change(**request, **options, progress=partial(setattr, job, "report"), stopping=job.stopping)
            if "id" in filters and not (job.report.settled or job.report.taken or job.report.failed):
                state = self.outbox.task(filters["id"], filters.get("tenant")).task.state
                return f"0 {_TASKS_DONE[verb]}. Unchanged: the task is {state}."
            return _summary(_TASKS_DONE[verb], job.report, taken=_TASKS_UNCHANGED.get(verb, "no longer in that state"))

        noun = "a task" if "id" in filters else "tasks"
        titles = {"run": f"Run {noun} now", "again": f"Run {noun} again", "accept": f"Accept changes for {noun}"}
        titles["end-wait"] = f"End the wait of {noun}"
        title = titles.get(verb, f"{verb.title()} {noun}")
        back = self.link(
            "task" if "id" in filters else "tasks", **(dict(parse_qsl(self.given("list"))) if rows else filters)
        )
        has_groups = verb == "retry" and filters.keys().isdisjoint({"id", "row", "search"})
        errors = partial(self._errors, filters) if has_groups else None
        return _Action(title, filters, back, run, partial(change, **_PREVIEW), "as_of", errors=errors)

    def _errors(self, filters: Mapping[str, Any], until: datetime | None) -> ErrorGroups:
        return self.find_tasks({"until": until, **filters, "state": TaskState.FAILED}).errors(limit=_SHOWN_CAUSES)

    def _settle_one(self, verb: str) -> _Action:
        item = self.given("id")
        settle = partial(getattr(self.outbox, f"{verb}_letters"), item, **self._despite())

        def run(job: ActionRun, **request: str) -> str:
            job.report = settle(**request)
            return _summary(_TASKS_DONE[_SHOWN_VERBS[verb]], job.report)

        back = self.link("delivery" if delivery_of(item) else "effect", id=item)
        preview = partial(settle, **_PREVIEW) if verb == "replay" else None
        return _Action(f"{_SHOWN_VERBS[verb].title()} failed work", {"id": item}, back, run, preview)

    def _despite(self) -> dict[str, Any]:
        """Return the option `despite`, if steps are named."""
        names = RequestHandler.get_arguments(self, "despite")
        return {"despite": names} if names else {}

    def _without_undo(self) -> dict[str, Any]:
        """Return the option `without_undo`, if it is ticked."""
        return {"without_undo": True} if self.given("without_undo") else {}

    def _call_again(self) -> _Action:
        target = self.filters("id", "tenant")
        task = self.outbox.task(self.given("id"), target.get("tenant")).task
        new_id = new_task_id(self.capp)

        def run(job: ActionRun, *, by: str, why: str) -> str:
            report = self.outbox.find_tasks(task.effect_id).change("again", by=by, why=why, new_id=new_id)
            if not (report.settled or report.taken):
                raise InvalidInputError(
                    report.failures.get(task.effect_id, "only a task that has returned can run again")
                )
            job.back = self.task_url(new_id, task.tenant_id)
            return "The new call is stored."

        return _Action("Run a task again", target, self.task_url(task.task_id, task.tenant_id), run)


def _by_reason(failures: Mapping[str, str]) -> dict[str, list[str]]:
    """Group the ids of what an action would leave alone. The form has its own advice about `despite`."""
    grouped = defaultdict(list)
    for key, reason in failures.items():
        grouped[reason.partition("; if a retry is still safe")[0]].append(key)
    return grouped


def _preview(action: _Action) -> tuple[_Action, SettleReport | None, ErrorGroups | None]:
    report = action.preview() if action.preview else None
    return action, report, action.errors(report.until) if action.errors and report and report.settled else None


def _summary(done: str, report: SettleReport, taken: str = "already retried or cancelled") -> str:
    others = {"running and asked to stop": report.asked_to_stop, taken: report.taken, "failed": report.failed}
    counts = [
        f"{report.settled - report.asked_to_stop:,} {done}",
        *(f"{count:,} {what}" for what, count in others.items() if count),
    ]
    return f"{'' if report.ended else 'Stopped: '}{', '.join(counts)}."
