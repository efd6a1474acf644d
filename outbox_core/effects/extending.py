"""The points at which a feature joins the engine."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.common.transactions import Transaction
    from outbox_core.effects.job import Finished, Job, Stores
    from outbox_core.effects.model import Claim
    from outbox_core.effects.outcomes import Outcome
    from outbox_core.effects.pauses import Scope
    from outbox_core.runtime import Runtime
    from outbox_core.store import TenantGroup


@dataclass(slots=True, kw_only=True)
class Accepting:
    """A claim whose jobs are about to be checked."""

    claim: Claim
    jobs: Sequence[Job]
    stores: Stores
    group: TenantGroup | None
    """A handle for all of the claim's tenants. Only a dispatcher has one."""
    pauses: Mapping[str, frozenset[Scope]]
    """The pauses of each tenant, as far as they have been read."""
    known: Mapping[str, object]
    """What the feature that stored these effects as claimed had already read, by tenant."""

    def read_missing_pauses(self) -> None:
        """Add the pauses of the claim's tenants that `pauses` lacks."""
        pauses = dict(self.pauses)
        for effect in self.claim.effects:
            if effect.tenant_id not in pauses:
                pauses[effect.tenant_id] = self.stores(effect.tenant_id).subscriptions.pauses()
        self.pauses = pauses


class Kind(Protocol):
    """Prepares, checks and runs one kind of stored work, such as the calls of tasks.

    The engine passes on the runtime and the stores that it was given, so a feature's kind receives its own subclasses.
    """

    job_class: type[Job]

    def prepare(self, accepting: Accepting) -> None:
        """Read what `check` needs, once for each claim. Every kind receives all of the claim's jobs."""

    def set_policy(self, runtime: Runtime, job: Job) -> None:
        """Copy the retry policy, time limit and retention of the job's code to the job."""

    def check(self, runtime: Runtime, job: Job, pauses: frozenset[Scope]) -> Outcome | None:
        """Return the outcome of a job that must not run, or None if it must. Calls no user code and no store."""

    def is_batch(self, runtime: Runtime, job: Job) -> bool:
        """Return whether the job runs through `run_batch`."""

    def run(self, stores: Stores, runtime: Runtime, job: Job) -> Outcome | None:
        """Run a job and return its outcome, or None if there is nothing to store."""

    def run_batch(self, stores: Stores, runtime: Runtime, jobs: Sequence[Job]) -> Sequence[Outcome | None]:
        """Run the jobs of a batch together, and return an outcome for each."""

    def needs_transaction(self, finished: Finished) -> bool:
        """Return whether `write_with` stores something with this outcome, which may be of any kind."""

    def write_with(self, stores: Stores, transaction: Transaction, finished: Sequence[Finished]) -> None:
        """Store what must commit together with these outcomes, which may be of any kind."""
