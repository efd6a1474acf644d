"""Give a unique key to a claimed call that was not merged, on MongoDB; see `turns.py`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.engine.keys.staged import StagedKey
from outbox_core.engine.keys.store.unique_codec import waits
from outbox_core.engine.keys.store.unique_keys_mongo import TASK_FIELDS, KeyState, KeyWrite, UniqueKeys
from outbox_core.engine.keys.turns import AWAITS_KEY, UNSHARED, Turn, is_line, line_of
from outbox_core.engine.model.order import in_ms
from outbox_core.engine.model.outcomes import TransitionValues
from outbox_core.engine.model.states import BLOCK, UNFINISHED, State
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.store.effects_codec import EFFECTS
from outbox_core.engine.store.transitions_codec import edge_filter, edge_update
from outbox_core.errors import ClaimLostError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.model.effect import Effect

    Document = Mapping[str, Any]

_FRONT = 1
"""The position of a line's holder. Its undo inherits it, and so comes before every call that waits."""


class Turns(UniqueKeys):
    """The method that gives a unique key to one call at a time."""

    def take_key(self, transaction: Transaction, effect: Effect, claim_id: str, key: str) -> Turn:
        """Give a unique key to a claimed call, or make the call wait for it. Raises ClaimLostError."""

        def write(*stages: Document) -> None:
            fenced = edge_filter(BLOCK, self._tenant, [effect.effect_id], claim_id)
            if not self._update(fenced, list(stages), transaction):
                raise ClaimLostError(f"{effect.effect_id}: the claim no longer holds the effect")

        others = [task for task in self._tasks_with(key, transaction) if task["_id"] != effect.effect_id]
        own_order = "" if is_line(effect.ordering_key) else effect.ordering_key
        if own_order:  # That key keeps these apart already, and they may be waiting for this call.
            others = [task for task in others if task.get("ordering_key") != own_order]
        # A task that has not started gives way. It may be due much later, or need a permit that this call has.
        unstarted = [task for task in others if waits(task) and not task.get("received")]
        holders = [task for task in others if task not in unstarted]
        line = line_of(key)
        first_id = self._first_in(line.name, transaction)
        is_first = first_id == effect.task_id
        ahead = {task["event_id"] for task in holders} | ({first_id} if first_id and not is_first else set())
        if self._wait_for(ahead, effect.task_id, transaction):
            return Turn.NEVER

        keyed = {"unique_key": key, UNSHARED: {"$cond": ["$unique_key", f"${UNSHARED}", True]}}
        if not ahead:
            write({"$set": {**keyed, AWAITS_KEY: "$$REMOVE", "position": _FRONT if is_first else "$position"}})
            if unstarted:
                ids = [task["_id"] for task in unstarted]
                self._update_all(self._with_ids(ids), [{"$set": {AWAITS_KEY: True}}], transaction)
            # This conflicts with a sender that is adding a task, which the reads above could not see.
            taken = KeyWrite(StagedKey(self._tenant, key), effect.task_id, effect.task_id)
            self._note_writes([taken], self._now(), transaction)
            return Turn.TAKEN

        if own_order:  # It cannot be in the line as well.
            return Turn.LATER
        borrower = next((one for one in holders if one["state"] in UNFINISHED and not one.get("ordering_key")), None)
        if is_first:  # Senders now find it, so their new tasks cannot keep it waiting for ever.
            write({"$set": {**keyed, AWAITS_KEY: True}})
            if borrower is None:
                return Turn.LATER
        in_line = line.fields(in_ms(effect.created_at) * 1000)
        unless_revoked = {"state": {"$cond": ["$revoked", State.PENDING.value, "$state"]}, "key_held": "$$REMOVE"}
        write(*edge_update(BLOCK, TransitionValues()), {"$set": in_line | unless_revoked})
        if is_first and borrower:
            lent = line.fields(_FRONT) | {"key_held": True, "key_changed": "$$REMOVE"}
            self._update(self._with_ids([borrower["_id"]]), [{"$set": lent}], transaction)
        return Turn.BLOCKED

    def _tasks_with(self, key: str, transaction: Transaction) -> list[Document]:
        """Return the tasks that have a key. A revoked one counts until its run and its undos have ended.

        A failed entity counts until it is cancelled, because later signals wait in its inbox.
        """
        (state,) = self._key_states([StagedKey(self._tenant, key)], transaction).values()
        query = {"tenant_id": self._tenant, "unique_key": {"$in": [key], "$gt": ""}, AWAITS_KEY: None}
        query["state"] = {"$in": [one.value for one in UNFINISHED]}
        with translated():
            unfinished = list(self._in(transaction, EFFECTS).find(query, TASK_FIELDS, session=transaction.session))
        ending = [task for task in state.tasks if task["state"] not in UNFINISHED]
        # An undo that has a place in the line needs no other turn.
        undoing = [task for task in ending if not (task.get("undone_by") and task.get("ordering_key"))]
        failed = KeyState(state.key)
        self._search_failed([failed], transaction, has_received=True)
        return [*unfinished, *undoing, *failed.tasks]

    def _wait_for(self, task_ids: set[str], task_id: str, transaction: Transaction) -> bool:
        """Return whether any of `task_ids` waits for `task_id`, through calls, replacements, undos or keys."""
        level = task_ids
        seen: set[str] = set()
        while level and task_id not in level:
            seen |= level
            found = self.relatives(sorted(level), transaction)
            level = {other for one in found for other in (*one.dependent_tasks, one.undone_by) if other}
            for line in {one.ordering_key for one in found if one.state == State.BLOCKED and is_line(one.ordering_key)}:
                level.add(self._first_in(line, transaction) or "")
            level -= {"", *seen}
        return bool(level)

    def _first_in(self, line: str, transaction: Transaction) -> str | None:
        """Return the id of the task that holds an ordering key, or else of any that is blocked by it."""
        reads: dict[str, Document] = {"key_held": {"key_held": True}, "ordered": {"state": State.BLOCKED.value}}
        for index, terms in reads.items():
            query = {"tenant_id": self._tenant, "ordering_key": line, **terms}
            with translated():
                found = self._effects.find_one(query, ["event_id"], hint=index, session=transaction.session)
            if found:
                return str(found["event_id"])
        return None
