"""The writes of steps and signals that MongoDB and the in-memory store share."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import task_key
from outbox_core.common.payload import stored_text
from outbox_core.effects import states
from outbox_core.effects.states import UNFINISHED, State
from outbox_core.effects.steps import Recipient, Workflow
from outbox_core.errors import ClaimLostError, InvalidInputError
from outbox_core.stores.codec.base import prefix_range, why_invalid
from outbox_core.stores.codec.steps import WORKFLOW_FIELDS, decode_workflow, delivery_update, step_update
from outbox_core.stores.codec.transitions import edge_filter

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime

    from outbox_core.common.transactions import Transaction
    from outbox_core.effects.model import Claim
    from outbox_core.effects.steps import Signal, Step


class StepWrites(ABC):
    """The methods of `EffectStore` for steps and signals."""

    _tenant: str

    @abstractmethod
    def _read(
        self, query: Mapping[str, Any], fields: Sequence[str], transaction: Transaction | None = None
    ) -> Sequence[Mapping[str, Any]]:
        """Return fields of the effects that match a filter on `_id`."""

    @abstractmethod
    def _update(
        self,
        query: Mapping[str, Any],
        update: Mapping[str, Any] | Sequence[Mapping[str, Any]],
        transaction: Transaction | None = None,
    ) -> bool:
        """Update the effect that matches a filter on `_id`, and return whether there is one."""

    def record_step(
        self,
        claim: Claim,
        position: int,
        step: Step,
        transaction: Transaction | None = None,
        lease_ends: datetime | None = None,
    ) -> None:
        effect_id = claim.effects[0].effect_id
        query = edge_filter(states.RENEW, self._tenant, [effect_id], claim.claim_id)
        if not self._update(query, step_update(position, step, lease_ends), transaction):
            raise ClaimLostError(f"{effect_id}: the claim no longer holds the effect")

    def recipient(self, task_id: str, transaction: Transaction | None = None) -> Recipient | None:
        found = self._read(self._task(task_id), ["state", "queue", *WORKFLOW_FIELDS], transaction)
        if not found:
            return None
        try:
            workflow = decode_workflow(found[0]) or Workflow()
        except ValueError as error:
            raise InvalidInputError(f"the stored task {task_id} is malformed: {why_invalid(error)}") from None
        state = stored_text(found[0], "state")
        return Recipient(self._tenant, task_id, state, stored_text(found[0], "queue"), workflow)

    def deliver(self, recipient: Recipient, position: int, item: Step | Signal) -> bool:
        unchanged = {"received": recipient.workflow.received or None, "state": {"$ne": State.DONE.value}}
        return self._update({**self._task(recipient.task_id), **unchanged}, delivery_update(recipient, position, item))

    def count_unfinished(self, id_prefix: str) -> int:
        query = {
            **prefix_range(task_key(self._tenant, id_prefix)),
            "tenant_id": self._tenant,
            "state": {"$in": [state.value for state in UNFINISHED]},
        }
        return len(self._read(query, ["_id"]))

    def _task(self, task_id: str) -> dict[str, Any]:
        return {"_id": {"$in": [task_key(self._tenant, task_id)]}, "tenant_id": self._tenant}
