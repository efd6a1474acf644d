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

from outbox_core.common.limits import DONE_TTL
from outbox_core.engine.model.operator_request import operator_request
from outbox_core.errors import DefinitiveError, InvalidInputError, TransientError
from outbox_core.flower.base import Page
from outbox_core.flower.jobs import ActionRun
from outbox_core.tasks.store.results import MongoResults

if TYPE_CHECKING:
    from collections.abc import Callable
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

_REPEATED = "This form had already been submitted, so nothing was repeated."


class FormPage(Page):
    """A page whose form includes `outbox_form.html`. A subclass implements `_prepare`."""

    def _prepare(self, job: ActionRun) -> Callable[..., str]:
        """Check the form and describe the job. Return the action, which takes `by` and `why` and returns a summary."""
        raise NotImplementedError

    async def post(self) -> None:
        """Start the action, and show its progress. Only the job waits for the database."""
        try:
            request = operator_request(self.operator, self.given("why"), self._submission_id())
            new = ActionRun("Your action", self.link(), self.number("total", 0))
            job = self.background.jobs.start(request.operation, new, partial(self._perform, new, request))
        except InvalidInputError as error:
            await self.render_failure(error)
            return
        while not (job.result.done() or self.is_overdue or (job.phase != "checking" and job.age_s > _QUICK_S)):  # noqa: ASYNC110 - a thread ends it
            await asyncio.sleep(_POLL_S)
        refusal = job.result.exception() if job.result.done() and job.phase == "checking" else None
        if isinstance(refusal, DefinitiveError):
            await self.render_failure(refusal)
        else:
            is_repeated = job is not new and new.began - job.began > _DOUBLE_CLICK_S
            url = self.link("progress", job=request.operation, repeated=is_repeated and "yes")
            self.redirect(url, status=HTTPStatus.SEE_OTHER)

    def _submission_id(self) -> str:
        """It covers the fields, because a form that was corrected and sent again asks for another action."""
        fields = sorted(item for item in self.request.arguments.items() if item[0] not in _RENEWED_FIELDS)
        form_id = self.given("form_id") or secrets.token_hex(16)
        return sha256(ascii([form_id, self.operator, fields]).encode()).hexdigest()[:32]

    def _perform(self, job: ActionRun, request: OperatorRequest) -> str:
        outbox = self.outbox
        self.has_events, self.has_tenants = self.background.menu
        action = self._prepare(job)
        began_at = outbox.store.maintenance.now() if outbox.settings.uses_mongo else None
        is_first = began_at is None or self._claim(request.operation)
        job.phase = "applying"
        if not is_first:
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
