"""The page on which an operator chooses the range of a backfill, sees its size and starts it."""

from __future__ import annotations

import secrets
from functools import partial
from typing import TYPE_CHECKING, Any

from outbox_core.admin.operator_request import operator_request
from outbox_core.errors import InvalidInputError
from outbox_core.flower.actions import ActionPage
from outbox_core.flower.base import ActionRun
from outbox_core.operations.backfill.report import as_progress, notices, summary

if TYPE_CHECKING:
    from outbox_core.operations.backfill.report import BackfillReport


class BackfillPage(ActionPage):
    """GET makes a dry run once a range is given, and POST starts the backfill."""

    template = "backfill"
    section = "subscriptions"

    def _backfill(self, **options: Any) -> BackfillReport:
        filters: dict[str, Any] = {name: self.given(name) or None for name in ("until", "tenant", "type")}
        filters["again"] = self.given("again") == "1"
        return self.outbox.backfill(self.given("id"), since=self.given("since"), **filters, **options)

    def _variables(self) -> dict[str, Any]:
        if not self.given("since"):
            return {"preview": None, "error": ""}
        try:
            preview = self.count(("backfill", self.request.query), partial(self._backfill, dry_run=True))
        except InvalidInputError as error:
            return {"preview": None, "error": str(error)}
        return {"preview": preview, "notices": notices, "error": "", "refresh": int(preview is None)}

    def _start(self) -> str:
        request = operator_request(self.operator, self.given("why"), secrets.token_hex(8))
        sub_id = self.given("id")
        back = self.link("tasks", subscription=sub_id, tenant=self.given("tenant"))
        job = ActionRun(f"Backfill {sub_id}", back, self.number("total", 0))

        def show(report: BackfillReport) -> None:
            job.report = as_progress(report)

        def run() -> str:
            report = self._backfill(by=request.by, why=request.why, progress=show, stopping=job.stopping)
            show(report)
            return " ".join([f"{summary(report, sub_id)}.", *report.warnings])

        self.background.start(request.operation, job, run)
        return request.operation
