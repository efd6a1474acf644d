"""The operators' actions that this Flower is running, or has run recently."""

from __future__ import annotations

import threading
import time
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Literal

from outbox_core.common.scanning import showing_scans
from outbox_core.engine.model.dead_letters import SettleReport
from outbox_core.errors import InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Callable

_MAX_RUNNING = 8
_MAX_KEPT = 100


@dataclass(slots=True)
class ActionRun:
    """An operator's action. `result` is its summary, `back` the page to return to, and `total` the previewed count."""

    title: str
    back: str
    total: int
    report: SettleReport = field(default_factory=SettleReport)
    phase: Literal["checking", "applying", "in doubt"] = "checking"
    """It changes nothing while its form is checked. It is in doubt once the database has failed during it."""
    outcome: str = ""
    """What it has changed before that failure."""
    stopped: bool = False
    scanned: str = ""
    result: Future[str] = field(default_factory=Future)
    began: float = field(default_factory=time.monotonic)
    _progress: tuple[int, str] = (0, "")
    _progressed_s: float = 0

    @property
    def age_s(self) -> float:
        """The time since it was submitted."""
        return time.monotonic() - self.began

    @property
    def shortfall(self) -> str:
        """For an action that has ended, a sentence about the counted items that it has not found, or ""."""
        return self.report.shortfall(self.total)

    @property
    def is_complete(self) -> bool:
        """Whether an action that has ended has done all that was asked, and has nothing to warn about."""
        report = self.report
        has_left_work = not report.ended or report.failed or report.taken or report.remains or self.shortfall
        is_unchanged = (report.until and not report.settled) or self.result.result().startswith("Unchanged")
        return not (has_left_work or is_unchanged or report.warnings)

    def seconds_without_progress(self) -> float:
        """Return the time since a call of this method has last found new progress."""
        if (progress := (self.report.seen, self.scanned)) != self._progress:
            self._progress, self._progressed_s = progress, self.age_s
        return self.age_s - self._progressed_s

    def stopping(self) -> bool:
        """Return whether an operator stopped it or Flower is exiting."""
        return self.stopped or not threading.main_thread().is_alive()


class Jobs(dict[str, ActionRun]):
    """The actions by the ids of their submissions. Only Flower's event loop uses it."""

    def start(self, job_id: str, job: ActionRun, work: Callable[[], str]) -> ActionRun:
        """Run a job in its own thread, or return the earlier one with its id. Raises InvalidInputError."""
        earlier = self.get(job_id)
        if earlier and (earlier.phase != "checking" or not earlier.result.done()):
            return earlier
        finished = [key for key, other in self.items() if other.result.done()]
        if len(self) - len(finished) >= _MAX_RUNNING:
            raise InvalidInputError(f"{_MAX_RUNNING} actions are running; wait for one, or stop it")
        for key in finished[:-_MAX_KEPT]:
            del self[key]
        self[job_id] = job
        threading.Thread(target=_run, args=(job, work), name="outbox-action").start()
        return job


def _run(job: ActionRun, work: Callable[[], str]) -> None:
    try:
        with showing_scans(partial(setattr, job, "scanned")):
            job.result.set_result(work())
    except Exception as error:  # noqa: BLE001 - shown on the job's page
        job.result.set_exception(error)
