"""Define the interfaces through which features extend the engine, which imports none of them.

A `Kind` checks and runs one kind of work. A `Gate` keeps some work from starting in a worker. A `Companion` is a
further thread that stores work for its worker.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.model.effect import Claim
    from outbox_core.engine.model.job import Finished, Job
    from outbox_core.engine.model.outcomes import Outcome, Rerouted
    from outbox_core.engine.model.polled import Polled
    from outbox_core.engine.pauses.scopes import Scope
    from outbox_core.engine.run.loop import Loop
    from outbox_core.engine.runtime import EngineRuntime
    from outbox_core.engine.store.store import Group, Stores


@dataclass(slots=True, kw_only=True)
class Accepting:
    """A new claim whose jobs are about to be checked, and the data that `Kind.prepare` may use for them."""

    claim: Claim
    jobs: Sequence[Job]
    stores: Stores
    group: Group | None
    """A store that serves all of the claim's tenants together. It is None outside a dispatcher."""
    pauses: Mapping[str, frozenset[Scope]]
    """The pauses of each tenant, as far as they have been read."""
    known: Mapping[str, object]
    """Data by tenant that a feature had read when it stored these effects as claimed, and need not read again."""

    def read_missing_pauses(self) -> None:
        """Add the pauses of the claim's tenants that `pauses` lacks."""
        pauses = dict(self.pauses)
        for effect in self.claim.effects:
            if effect.tenant_id not in pauses:
                pauses[effect.tenant_id] = self.stores(effect.tenant_id).pauses()
        self.pauses = pauses


class Kind(Protocol):
    """The code that prepares, checks and runs one kind of stored work, such as the calls of tasks.

    After a claim, the engine calls `prepare` once, and `set_policy` and `check` for each job. It then calls `run` or
    `run_batch` for the jobs that may start, usually in a pool process.

    Each method receives the runtime and the stores that the engine was given, so a feature's kind can rely on its own
    subclasses of them.
    """

    job_class: type[Job]
    """The class of the jobs that the engine creates for this kind."""

    def prepare(self, accepting: Accepting) -> None:
        """Read what `check` needs, once for each claim. Every kind receives all of the claim's jobs."""

    def set_policy(self, runtime: EngineRuntime, job: Job) -> None:
        """Copy the retry policy, time limit and retention of the job's code to the job."""

    def check(self, runtime: EngineRuntime, job: Job, pauses: frozenset[Scope]) -> Outcome | None:
        """Return the outcome of a job that must not run, or None if it must. Calls no user code and no store."""

    def is_batch(self, runtime: EngineRuntime, job: Job) -> bool:  # noqa: ARG002 - for subclasses
        """Return whether the job runs through `run_batch`."""
        return False

    def run(self, stores: Stores, runtime: EngineRuntime, job: Job) -> Outcome | None:
        """Run a job and return its outcome, or None if there is nothing to store."""

    def run_batch(self, stores: Stores, runtime: EngineRuntime, jobs: Sequence[Job]) -> Sequence[Outcome | None]:
        """Run the jobs of a batch together, and return an outcome for each."""

    def needs_transaction(self, finished: Finished) -> bool:  # noqa: ARG002 - for subclasses
        """Return whether `write_with` stores something with this outcome, which may be of any kind."""
        return False

    def write_with(self, stores: Stores, transaction: Transaction, finished: Sequence[Finished]) -> None:
        """Store what must commit together with these outcomes, which may be of any kind."""


Redirect: TypeAlias = "Callable[[Job], Rerouted | None]"
"""Returns the outcome that moves a job to the stored queue of other workers, or None if this worker keeps the job."""


class Gate:
    """A filter that keeps some work from starting in this worker. This base class lets everything start."""

    def room(self, queue: str, wanted: int) -> int:  # noqa: ARG002 - for subclasses
        """Return how many of the `wanted` effects of a stored queue may be claimed."""
        return wanted

    def redirect(self) -> Redirect | None:
        """Return a function that decides which jobs of one claim go to other workers, or None if none do.

        It is called for each claim, so the function may cache what it reads.
        """
        return None

    def admit(self, jobs: list[Job]) -> list[Job]:
        """Return the checked jobs of a claim that may start. The gate must finish the other jobs itself."""
        return jobs

    def note_ended(self, job: Job, outcome: Outcome | None, duration_s: float) -> str:  # noqa: ARG002 - for subclasses
        """Record that a job has ended. Return the stored queue from which more may be claimed as a result, or ""."""
        return ""


class Companion(Protocol):
    """A feature's thread that stores new effects as already claimed by its worker.

    A worker that is stopping waits for the thread before it makes its last write.
    """

    @property
    def loop(self) -> Loop:
        """The thread, which starts and stops with those of the dispatcher."""

    def note_polled(self, polled: Polled) -> None:
        """Receive the result of a poll. It must not block."""
