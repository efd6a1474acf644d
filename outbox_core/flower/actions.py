"""Operator actions. Each is confirmed with a reason, runs in the background and has a progress page."""

from __future__ import annotations

import secrets
from dataclasses import dataclass
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, NamedTuple

from outbox_core.common.ids import TASKS, split_key
from outbox_core.common.limits import DEFAULT_RATE, as_duration
from outbox_core.effects.controls import OVERRIDABLE
from outbox_core.effects.dead_letters import SettleReport, delivery_of, operator_request, require_rate
from outbox_core.effects.pauses import PauseKind, Scope
from outbox_core.effects.steps import require_name
from outbox_core.errors import InvalidInputError
from outbox_core.flower.base import ActionRun, Page
from outbox_core.flower.pages import DEAD_FILTERS
from outbox_core.flower.task_pages import TASK_FILTERS
from outbox_core.handlers import registry
from outbox_core.operations.limits.api import parse_values
from outbox_core.operations.tasks.names import unknown_scope
from outbox_core.operations.tasks.pausing import task_scope
from outbox_core.operations.tasks.signals import parse_value, send_audited
from outbox_core.tasks.display import is_suspended
from outbox_core.tasks.task import is_durable

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from outbox_core.operations.explain.model import StepSummary

_PREVIEW: dict[str, Any] = {"by": "preview", "why": "preview", "dry_run": True}
_CONSEQUENCES = {
    "replay": "Replayed work runs again, with a fresh set of attempts. A task keeps its finished steps.",
    "discard": "Discarded work never runs. This cannot be undone.",
    "cancel": "It will never run, and neither will the rest of its chain. This cannot be undone.",
    "run": "It becomes due at once, but still waits for any pause that applies to it.",
    "pause": "Running work finishes. Other work is kept until you resume.",
    "signal": "The task's next wait for this name takes the signal, and continues with its value.",
    "resume": "Waiting work continues, unless another pause applies to it.",
}


class _TaskChange(NamedTuple):
    caption: str
    done: str
    consequence: str


_TASK_CHANGES = {
    "retry": _TaskChange("Retry", "retried", "Failed tasks run again, with their retries reset."),
    "run": _TaskChange(
        "Run now", "made due", "Scheduled and retrying tasks become due. Pauses and limits still apply."
    ),
    "cancel": _TaskChange(
        "Cancel",
        "cancelled",
        "They never run again, and neither does the rest of their chains. Running tasks are left alone, and so are "
        "failed ones unless they were selected by id or state. This cannot be undone.",
    ),
    "terminate": _TaskChange(
        "Terminate",
        "terminated",
        "Running tasks are interrupted, and unfinished ones never run again. This cannot be undone.",
    ),
}


_SCHEDULE_CHANGES = {
    "pause": _TaskChange(
        "Pause", "Paused.", "Its occurrences are skipped until you resume it. Stored calls still run."
    ),
    "resume": _TaskChange("Resume", "Resumed.", "It continues with its next occurrence."),
    "run": _TaskChange("Run now", "The task will be called now.", "Its next occurrence does not change."),
}


_LIMIT_CHANGES = {
    "set": _TaskChange("Change", "Changed.", "The new values win over the code until you reset the limit."),
    "hold": _TaskChange("Hold", "Held.", "Nothing starts under it for that time. Running calls finish."),
    "release": _TaskChange("Release", "Released.", "Its holds end, including those from hold_limit()."),
    "reset": _TaskChange("Reset", "Reset.", "The values in the code apply again, and its holds end."),
}


@dataclass(frozen=True, slots=True)
class _Action:
    """`run` takes the job, `by` and `why`, and returns a summary. `back` is the page that shows the result.

    An action on many items has a `preview` that counts them. Its `until` is posted as the parameter `bound`.
    `paused` is what it would pause.
    """

    title: str
    target: dict[str, Any]
    back: str
    run: Callable[..., str]
    preview: Callable[[], SettleReport] | None = None
    bound: str = ""
    paused: Scope | None = None


class ActionPage(Page):
    """GET previews an action, and POST starts it."""

    template = "action"

    def _variables(self) -> dict[str, Any]:
        action = self._action()
        verb, _, scope = self.given("do").partition("-")
        preview = self.count(("preview", self.request.query), action.preview) if action.preview else None
        if scope == "tasks":
            caption, _, consequence = _TASK_CHANGES[verb]
            caption = "Cancel the task" + "s" * ("id" not in action.target) if verb == "cancel" else caption
            about = self._about_task(action.target)
        elif scope == "schedule":
            caption, _, consequence = _SCHEDULE_CHANGES[verb]
            schedule = self.outbox.task_schedule(action.target["schedule"])
            about = {"call": f"{schedule.task}({schedule.arguments})", "when": schedule.when, "state": schedule.state}
        elif scope == "limit":
            caption, _, consequence = _LIMIT_CHANGES[verb]
            limit = self.outbox.limit(action.target["name"], action.target.get("tenant"))
            about = {"allows": limit.setting.text, "tasks": ", ".join(task.name for task in limit.tasks)}
        else:
            caption = {"cancel": "Cancel the effect", "signal": "Send the signal"}.get(verb, verb.title())
            consequence = _CONSEQUENCES[verb]
            about = self._about_task(action.target) if verb == "signal" else self._about(action)
        return {
            "action": action,
            "verb": verb,
            "caption": caption,
            "consequence": consequence,
            "about": about,
            "preview": preview,
            "steps": self._steps(action.target) if verb == "retry" else (),
            "rate": DEFAULT_RATE,
            "refresh": int(action.preview is not None and preview is None),
        }

    def _about_task(self, target: dict[str, Any]) -> dict[str, object]:
        if "id" not in target:
            return {}
        task = self.outbox.task(target["id"], target.get("tenant")).task
        return {"task": f"{task.name}({task.arguments})", "state": task.state}

    def _steps(self, target: dict[str, Any]) -> Sequence[StepSummary]:
        return self.outbox.task(target["id"], target.get("tenant")).explanation.steps if "id" in target else ()

    def _about(self, action: _Action) -> dict[str, object]:
        """Describe the target, so that the operator can check that it is the intended one."""
        target = action.target
        if action.paused is not None:
            loaded = [name for name, task in self.capp.tasks.items() if is_durable(task)]
            problem = unknown_scope(self.outbox.store, action.paused, [*loaded, *(bot.bot_id for bot in registry)])
            return {"warning": problem} if problem else {}
        if "id" in target and not delivery_of(target["id"]):
            for effect in self.outbox.find_effects(target["id"]):
                return {"bot or task": effect.get("bot_id") or effect.get("kind"), "state": effect.get("state")}
        return {}

    async def post(self) -> None:
        """Start the action and show its progress."""
        if job_id := await self.in_thread(self._start):
            self.redirect(self.link("progress", job=job_id), status=HTTPStatus.SEE_OTHER)

    def _start(self) -> str:
        self.find_events()
        action = self._action()
        request = operator_request(self.operator, self.given("why"), secrets.token_hex(8))
        if action.bound and not self.filters(action.bound):
            raise InvalidInputError(f"{action.bound}: is required, so that work after the preview is left alone")
        job = ActionRun(action.title, action.back, self._number("total", 0))
        self.background.start(request.operation, job, partial(action.run, job, by=request.by, why=request.why))
        return request.operation

    def _action(self) -> _Action:  # noqa: PLR0911 - one return per kind of action
        match verb := self.given("do"):
            case "replay-all" | "discard-all":
                return self._settle_all(verb.removesuffix("-all"))
            case "retry-tasks" | "run-tasks" | "cancel-tasks" | "terminate-tasks":
                return self._change_tasks(verb.removesuffix("-tasks"))
            case "replay" | "discard" | "cancel" | "run":
                item = self.given("id")
                back = self.link("delivery" if delivery_of(item) else "effect", id=item)
                noun = {"cancel": "an effect", "run": "an effect now"}.get(verb, "a dead letter")
                return _Action(f"{verb.title()} {noun}", {"id": item}, back, partial(self._change_one, verb, item))
            case "pause" | "resume":
                return self._change_pause(verb)
            case "pause-schedule" | "resume-schedule" | "run-schedule":
                return self._change_schedule(verb.removesuffix("-schedule"))
            case "set-limit" | "hold-limit" | "release-limit" | "reset-limit":
                return self._change_limit(verb.removesuffix("-limit"))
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

        def run(_job: ActionRun, *, by: str, why: str) -> str:
            if verb == "resume":
                changed = self.outbox.resume(scope, by=by, why=why).changed
                return "Resumed." if changed else "Unchanged: it was not paused."
            changed = self.outbox.pause(scope, by=by, why=why, duration=duration)
            return "Paused." if changed else "Unchanged: it was already paused."

        title = f"{verb.title()} {self.scope_text(scope)}"
        return _Action(title, target, self.link("pauses"), run, paused=scope if verb == "pause" else None)

    def _change_schedule(self, verb: str) -> _Action:
        schedule = self.outbox.task_schedule(self.given("schedule"))
        change = getattr(self.outbox, f"{verb}_schedule")

        def run(_job: ActionRun, *, by: str, why: str) -> str:
            return _SCHEDULE_CHANGES[verb].done if change(schedule.schedule_id, by=by, why=why) else "Unchanged."

        back = self.link("schedule", name=schedule.schedule_id)
        return _Action(f"{verb.title()} the schedule {schedule.name}", {"schedule": schedule.schedule_id}, back, run)

    def _change_limit(self, verb: str) -> _Action:
        target = {"name": self.given("name"), **self.filters("tenant")}
        options = parse_values({name: self.given(name) for name in OVERRIDABLE}) if verb == "set" else {}
        if verb == "hold":
            options = {"duration": self.given("duration")}
        change = partial(getattr(self.outbox, f"{verb}_limit"), **target, **options)

        def run(_job: ActionRun, *, by: str, why: str) -> str:
            return "Unchanged." if change(by=by, why=why) is False else _LIMIT_CHANGES[verb].done

        title = f"{_LIMIT_CHANGES[verb].caption} the limit {target['name']}"
        return _Action(title, target, self.link("limit", **target), run)

    def _signal(self) -> _Action:
        target = self.filters("id", "tenant", "signal")
        name = require_name(self.given("signal"), "signal")
        value = parse_value(self.given("value") or "null", 'text needs double quotes, as in "yes"')
        task = self.outbox.task(self.given("id"), self.given("tenant") or None).task
        signal_id = self.given("signal_id") or secrets.token_hex(8)

        def run(_job: ActionRun, *, by: str, why: str) -> str:
            send = partial(self.outbox.signal, task.task_id, name, value, signal_id=signal_id, tenant=task.tenant_id)
            send_audited(self.outbox, task, send, operator_request(by, why, secrets.token_hex(8)))
            return "The signal is stored."

        # With its id in the form, a second click sends nothing more.
        back = self.task_url(task.task_id, task.tenant_id)
        return _Action("Send a signal", {**target, "signal_id": signal_id}, back, run)

    def _settle_all(self, verb: str) -> _Action:
        filters = self.filters(*DEAD_FILTERS)
        rate = require_rate(self._number("rate", DEFAULT_RATE))
        letters = self.outbox.dead_letters(**filters)
        settle = getattr(letters, verb)

        def run(job: ActionRun, **request: str) -> str:
            job.report = settle(**request, rate=rate, progress=partial(setattr, job, "report"), stopping=job.stopping)
            return _summary(f"{verb}ed", job.report)

        preview = partial(letters.replay, **_PREVIEW)
        return _Action(f"{verb.title()} dead letters", filters, self.link("dead"), run, preview, "until")

    def _change_tasks(self, verb: str) -> _Action:
        filters = self.filters("id", *TASK_FILTERS)
        change: Callable[..., SettleReport] = partial(self.find_tasks(filters).change, verb)
        options = {"rate": require_rate(self._number("rate", DEFAULT_RATE)), **self.filters("as_of")}
        if verb == "retry":
            options |= {"from_start": bool(self.given("from_start")), "from_step": self.given("from_step") or None}

        def run(job: ActionRun, **request: str) -> str:
            job.report = change(**request, **options, progress=partial(setattr, job, "report"), stopping=job.stopping)
            reserved = ", or reserved by a worker" if verb == "cancel" else ""
            return _summary(_TASK_CHANGES[verb].done, job.report, taken=f"no longer in that state{reserved}")

        noun = "a task" if "id" in filters else "tasks"
        title = f"{verb.title()} {noun}{' now' if verb == 'run' else ''}"
        back = self.link("task" if "id" in filters else "tasks", **filters)
        return _Action(title, filters, back, run, partial(change, **_PREVIEW), "as_of")

    def _change_one(self, verb: str, item: str, job: ActionRun, **request: str) -> str:
        if verb == "run":
            return self._run_now(item, **request)
        if verb == "cancel":
            if not self.outbox.cancel(item, **request):
                return "Unchanged: it has already started or finished."
            if split_key(item)[1] == TASKS:  # A caller may be waiting for its result.
                self.capp.backend.mark_as_revoked(split_key(item)[2], "cancelled")
            return "Cancelled."
        job.report = getattr(self.outbox, f"{verb}_letters")(item, **request)
        return _summary(f"{verb}ed", job.report)

    def _run_now(self, item: str, **request: str) -> str:
        if self.outbox.run_now(item, **request):
            return "It is due now."
        if is_suspended(self.outbox.effect(item)):
            return "Unchanged: the task is suspended, and resumes when its sleep, wait or call ends."
        return "Unchanged: it is no longer delayed."

    def _number(self, name: str, default: int) -> int:
        try:
            return int(self.given(name)[:12] or default)
        except ValueError:
            raise InvalidInputError(f"{name}: {self.given(name)!r:.40} must be a whole number") from None


def _summary(done: str, report: SettleReport, taken: str = "already settled") -> str:
    others = {taken: report.taken, "failed": report.failed}
    counts = [f"{report.settled:,} {done}", *(f"{count:,} {what}" for what, count in others.items() if count)]
    return f"{'' if report.ended else 'Stopped: '}{', '.join(counts)}."


class ProgressPage(Page):
    """GET shows a job, and POST stops it."""

    template = "progress"

    def _variables(self) -> dict[str, Any]:
        job = self.background.jobs.get(self.given("job"))
        return {"job": job, "refresh": int(job is not None and not job.result.done())}

    def post(self) -> None:
        """Stop after the current batch."""
        if job := self.background.jobs.get(self.given("job")):
            job.stopped = True
        self.redirect(self.link("progress", job=self.given("job")), status=HTTPStatus.SEE_OTHER)
