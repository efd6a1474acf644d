"""The page on which an operator chooses the range of a backfill, sees its size and starts it."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from outbox_core.errors import InvalidInputError
from outbox_core.flower.forms import FormPage
from outbox_core.operations.backfill.report import as_progress, notices, summary

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.flower.jobs import ActionRun
    from outbox_core.operations.backfill.report import BackfillReport


class BackfillPage(FormPage):
    """GET makes a dry run once a range is given, and POST starts the backfill."""

    template = "backfill"
    section = "subscriptions"

    def _backfill(self, **options: Any) -> BackfillReport:
        filters: dict[str, Any] = {name: self.given(name) or None for name in ("until", "tenant", "type")}
        filters["again"] = self.given("again") == "1"
        return self.outbox.backfill(self.given("id"), since=self.given("since"), **filters, **options)

    def _variables(self) -> dict[str, Any]:
        if not self.given("since"):
            return {"preview": None, "error": "", "refresh": 0}
        try:
            preview = self.count(("backfill", self.request.query), partial(self._backfill, dry_run=True))
        except InvalidInputError as error:
            return {"preview": None, "error": str(error), "refresh": 0}
        return {"preview": preview, "notices": notices, "error": "", "refresh": int(preview is None)}

    def _prepare(self, job: ActionRun) -> Callable[..., str]:
        sub_id = self.given("id")
        job.title = f"Backfill {sub_id}"
        job.back = self.link("tasks", subscription=sub_id, tenant=self.given("tenant"))

        def show(report: BackfillReport) -> None:
            job.report = as_progress(report)

        def run(*, by: str, why: str) -> str:
            report = self._backfill(by=by, why=why, progress=show, stopping=job.stopping)
            show(report)
            return f"{summary(report, sub_id)}."

        return run
