"""The submission of the tab's forms. Each starts its action once, in the background, and leads to a progress page."""

from __future__ import annotations

import asyncio
import secrets
import time
from contextlib import suppress
from functools import partial
from hashlib import sha256
from http import HTTPStatus
from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode

from tornado.escape import parse_qs_bytes, xhtml_escape
from tornado.web import RequestHandler

from outbox_core.common.limits import DONE_TTL
from outbox_core.engine.model.dead_letters import SettleReport
from outbox_core.engine.model.operator_request import operator_request
from outbox_core.errors import DefinitiveError, InvalidInputError, TransientError
from outbox_core.flower.base import Page, Refusal
from outbox_core.flower.jobs import ActionRun
from outbox_core.tasks.store.results import MongoResults

if TYPE_CHECKING:
    from collections.abc import Callable, Container
    from datetime import datetime

    from outbox_core.engine.model.operator_request import OperatorRequest

_QUICK_S = 0.5
"""An action that ends within this time leads straight to its result."""
_POLL_S = 0.02
_DOUBLE_CLICK_S = 1
_UNANSWERED_S = 3
_LATE_WRITE_S = 2
"""How long a server that has been stalled may take to apply the commands that it had received."""

_RENEWED_FIELDS = frozenset({"_xsrf", "as_of", "since", "until", "total"})
"""These change when the browser loads the same form again."""

_SUBMISSION_FIELDS = frozenset({"_xsrf", "as_of", "form_id", "total"})
"""These are not in the URL of a form."""

_MAX_REFUSALS = 100

_REPEATED = "This form had already been submitted, so nothing was repeated."
_OUTCOME_UNKNOWN = "this Flower does not know how the first submission ended, so check its effect"


class _RefusedError(InvalidInputError):
    """An action has refused its values before changing anything. Its form is then shown again."""

    def __init__(self, refusal: Refusal) -> None:
        super().__init__(refusal.error)
        self.refusal = refusal


class FormPage(Page):
    """A page whose form includes `outbox_form.html`. A subclass implements `_prepare`."""

    refusal: Refusal | None = None
    """Why the form is shown again, and what had been typed into it."""

    def _typed_fields(self) -> Container[str]:
        """Return the names of the fields that the operator fills in. The others come from the form's URL."""
        return {"why"}

    def typed(self, name: str) -> list[str]:
        """Return the values of a field in the submission that was refused, or else in the URL."""
        return self.refusal.typed.get(name, []) if self.refusal else RequestHandler.get_arguments(self, name)

    def typed_text(self, name: str) -> str:
        """Return the markup of a field's value. It is not redacted, because the form sends it again."""
        return xhtml_escape("".join(self.typed(name)[-1:]))

    async def get(self) -> None:
        """Render the form."""
        self.refusal = self.background.refusals.get(self.given("refused"))
        await super().get()

    def _prepare(self, job: ActionRun) -> Callable[..., str]:
        """Check the form and describe the job. Return the action, which takes `by` and `why` and returns a summary."""
        raise NotImplementedError

    async def post(self) -> None:
        """Start the action, and show its progress. Only the job waits for the database."""
        try:
            request = operator_request(self.operator, self.given("why"), self._submission_id())
            new = ActionRun("Your action", self.link(), self.number("total", 0))
            job = self.background.jobs.start(request.operation, new, partial(self._attempt, new, request))
        except InvalidInputError as error:
            await self._render_again(self._refuse(error))
            return
        while not (job.result.done() or self.is_overdue or (job.phase != "checking" and job.age_s > _QUICK_S)):  # noqa: ASYNC110 - a thread ends it
            await asyncio.sleep(_POLL_S)
        failure = job.result.exception() if job.result.done() else None
        if isinstance(failure, _RefusedError):
            await self._render_again(failure.refusal)
        elif isinstance(failure, DefinitiveError) and job.phase == "checking":
            await self.render_failure(failure)
        else:
            is_repeated = job is not new and new.began - job.began > _DOUBLE_CLICK_S
            url = self.link("progress", job=request.operation, repeated=is_repeated and "yes")
            self.redirect(url, status=HTTPStatus.SEE_OTHER)

    def _refuse(self, error: InvalidInputError) -> Refusal:
        """Keep what was typed. It stays out of the URL, because URLs end up in logs."""
        names, key = self._typed_fields(), secrets.token_hex(16)
        given = {name: RequestHandler.get_arguments(self, name, strip=False) for name in self.request.arguments}
        query = {name: values for name, values in given.items() if name not in names and name not in _SUBMISSION_FIELDS}
        url = f"{self.link(self.template, scope='')}?{urlencode({**query, 'refused': key}, doseq=True)}"
        refusals = self.background.refusals
        refusals[key] = Refusal(url, str(error), {name: values for name, values in given.items() if name in names})
        for old in list(refusals)[:-_MAX_REFUSALS]:
            refusals.pop(old, None)
        return refusals[key]

    async def _render_again(self, refusal: Refusal) -> None:
        """Answer a submission as a GET of the refused form would be answered, but with the status 400."""
        self.request.query = refusal.url.partition("?")[2]
        self.request.arguments = parse_qs_bytes(self.request.query, keep_blank_values=True)
        self.refusal = refusal
        self.set_status(HTTPStatus.BAD_REQUEST)
        await super().get()

    def _submission_id(self) -> str:
        """It covers the fields, because a form that was corrected and sent again asks for another action."""
        fields = sorted(item for item in self.request.arguments.items() if item[0] not in _RENEWED_FIELDS)
        form_id = self.given("form_id") or secrets.token_hex(16)
        return sha256(ascii([form_id, self.operator, fields]).encode()).hexdigest()[:32]

    def _attempt(self, job: ActionRun, request: OperatorRequest) -> str:
        try:
            return self._perform(job, request)
        except InvalidInputError as error:
            if job.report.seen:
                raise
            raise _RefusedError(self._refuse(error)) from error

    def _perform(self, job: ActionRun, request: OperatorRequest) -> str:
        outbox = self.outbox
        self.has_events, self.has_tenants = self.background.menu
        action = self._prepare(job)
        began_at = outbox.store.maintenance.now() if outbox.settings.uses_mongo else None
        is_first = began_at is None or self._claim(request.operation)
        job.phase = "applying"
        if not is_first:
            job.report, job.total = SettleReport(warnings=(_OUTCOME_UNKNOWN,)), 0
            return _REPEATED
        try:
            return action(by=request.by, why=request.why)
        except TransientError:
            job.phase = "in doubt"
            job.outcome = self._outcome(job, request, began_at)
            raise
        finally:
            self.background.forget_counts()

    def _claim(self, submission_id: str) -> bool:
        """Return whether this is the first submission, also to another Flower or before a restart."""
        token = secrets.token_hex(8)
        key = f"outbox-form-{submission_id}"
        return self.outbox.store.part(MongoResults).swap({key: ""}, token, DONE_TTL)[key] == token

    def _outcome(self, job: ActionRun, request: OperatorRequest, began_at: datetime | None) -> str:
        """Wait for MongoDB, and say what the action has changed. Each change commits with its audit record."""
        while began_at and not job.stopping():
            with suppress(TransientError):
                maintenance = self.outbox.store.maintenance
                maintenance.now()
                time.sleep(_LATE_WRITE_S)
                if job.report.settled or maintenance.has_audited(request.by, request.why, began_at):
                    rest = ", at least in part. Start it again for the rest" if job.total > 1 else ""
                    return f"The audit log shows that it was applied{rest}."
                if len(self.outbox.databases) > 1:
                    return "It has changed nothing in MongoDB, but may have been applied to a consumer in PostgreSQL."
                return "The audit log shows that it was not applied."
            time.sleep(_LATE_WRITE_S)
        return "It may have been applied."


class ProgressPage(Page):
    """GET shows a job, and POST stops it."""

    template = "progress"

    async def get(self) -> None:
        """Render the page without the database, which may be what the job waits for."""
        self.has_events, self.has_tenants = self.background.menu
        job = self.background.jobs.get(self.given("job"))
        failure = job.result.exception() if job and job.result.done() else None
        if isinstance(failure, _RefusedError):
            self.redirect(failure.refusal.url)
        else:
            self.render("outbox_progress.html", **self._variables())

    def _variables(self) -> dict[str, Any]:
        job = self.background.jobs.get(self.given("job"))
        if job is None or job.result.done():
            return {"job": job, "refresh": 0}
        self.scanned = job.scanned
        is_unanswered = job.seconds_without_progress() > _UNANSWERED_S
        return {"job": job, "is_in_doubt": job.phase == "in doubt" or is_unanswered, "refresh": 1}

    def post(self) -> None:
        """Stop after the current batch."""
        if job := self.background.jobs.get(self.given("job")):
            job.stopped = True
        self.redirect(self.link("progress", job=self.given("job")), status=HTTPStatus.SEE_OTHER)
