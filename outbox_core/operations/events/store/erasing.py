"""Remove the subject and data of one tenant's events, and the copies that are not in tasks."""

from __future__ import annotations

import re
import zlib
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import join_key, task_key
from outbox_core.common.limits import SHORTEST_RETENTION
from outbox_core.engine.model.chunks import CHUNK_CHECK
from outbox_core.engine.model.effect import DEAD_EVENT
from outbox_core.engine.model.outcomes import DISCARDED, TransitionValues
from outbox_core.engine.model.states import DISCARD, State
from outbox_core.engine.mongo.client import TOLERANT, estimated_now
from outbox_core.engine.mongo.decoding import prefix_range
from outbox_core.engine.mongo.documents import ids_of
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.store.chunks import CHUNKS, KEPT_UNTIL, unlisted_chunks
from outbox_core.engine.store.effects_codec import EFFECTS, RUNS
from outbox_core.engine.store.transitions_codec import edge_filter, edge_update
from outbox_core.engine.telemetry.meters import Alarm
from outbox_core.engine.workflows.store.pages import page_ids_of
from outbox_core.operations.events.store.search import called_task_id, of_events
from outbox_core.operations.tasks.store.erasing import SENDING

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.store.store import Tenant
    from outbox_core.events.model import Event

_ERASED = "(erased)"
_ERASE_ERRORS = {"$unset": dict.fromkeys(("last_error", "traceback", "log", "history"), ""), "$set": {"erased": True}}
_CLOCK_MARGIN = timedelta(seconds=1)
"""A chunk is dated by its writer's estimate of the server's time."""

_EVENT_ID = re.compile(r'"event_id": ?"([^"]+)", ?"seq"')
"""Finds the event in the arguments of a subscribed task."""


class MongoEventData:
    """Every call can be repeated, and may raise TransientError."""

    def __init__(self, tenant: Tenant) -> None:
        self._tenant = tenant.tenant_id
        self._database = tenant.database.with_options(codec_options=TOLERANT)
        self._effects = self._database[EFFECTS]

    def require_privilege(self) -> None:
        """Raise AccessDeniedError unless the user may erase events. Changes nothing."""
        with translated():
            self._database["board_events"].update_many(self._with_ids([]), {"$set": {"erased": True}})
            self._database["ordering_keys"].delete_many(self._with_ids([]))

    def erase_outcomes(self, event_ids: Collection[str], transaction: Transaction) -> None:
        """Discard the failed effects of these events, and remove the errors and results of all that have ended."""
        session = transaction.session
        own = self._of_events(event_ids)
        with translated():
            effects = list(self._effects.find(own, ["kind"], hint=BY_ID, session=session))
            failed = edge_filter(DISCARD, self._tenant, ids_of(effects))
            discard = edge_update(DISCARD, TransitionValues(outcome=DISCARDED))
            self._effects.update_many(failed, discard, hint=BY_ID, session=session)
            self._effects.update_many({**own, "state": State.DONE.value}, _ERASE_ERRORS, hint=BY_ID, session=session)
            self._erase_runs(own, transaction)
            if any(effect.get("kind") == DEAD_EVENT for effect in effects):  # The alarm quotes its error.
                alarm = {"_id": join_key(Alarm.DEAD_EVENT, self._tenant)}
                self._database["alarms"].update_one(alarm, {"$set": {"text": _ERASED}}, session=session)

    def _erase_runs(self, own: Mapping[str, Any], transaction: Transaction) -> None:
        """A record still shows whether its run has failed, and which stored task it has called."""
        session = transaction.session
        runs = self._database[RUNS]
        found = runs.find(own, ["result.task_id"], hint=BY_ID, session=session)
        called = {run["_id"]: task_key(self._tenant, called_task_id(run)) for run in found}
        stored = set(ids_of(self._effects.find(self._with_ids(called.values()), ["_id"], hint=BY_ID, session=session)))
        with_task = [run_id for run_id, task in called.items() if task in stored]
        fields = {
            "result": {"$cond": [{"$in": ["$_id", {"$literal": with_task}]}, {"task_id": "$result.task_id"}, None]},
            "error": {"$cond": ["$error", _ERASED, None]},
        }
        runs.update_many(own, [{"$set": fields}], hint=BY_ID, session=session)

    def erase_keys(self, effect_ids: Collection[str]) -> bool:
        """Remove the ordering keys of erased effects. Returns False if one still has to pass its key on."""
        keyed = {**self._with_ids(effect_ids), "erased": True, "ordering_key": {"$gt": ""}}
        passed_on = {**keyed, "key_changed": {"$ne": True}}
        with translated():
            self._effects.update_many(passed_on, {"$unset": {"ordering_key": ""}}, hint=BY_ID)
            # A task whose retention has ended no longer names its key. An idle counter begins again at the time.
            idle = {"at": {"$lte": estimated_now(self._database) - SHORTEST_RETENTION}}
            self._database["ordering_keys"].delete_many({**prefix_range(join_key(self._tenant, "")), **idle})
            return self._effects.find_one(keyed, ["_id"], hint=BY_ID) is None

    def erase_chunks(self, event_ids: Collection[str], work: Sequence[StoredEffect]) -> bool:
        """Delete the chunks that were written during this work and that nothing lists, such as those of merged calls.

        Returns False if one is too new to be told from the chunk of a call that is about to be stored.
        """
        times = [at for effect in work for at in (effect.created_at, effect.updated_at) if at]
        if not times:
            return True
        chunks = self._database[CHUNKS]
        written = {"$gte": min(times) + CHUNK_CHECK - _CLOCK_MARGIN, "$lte": max(times) + CHUNK_CHECK + _CLOCK_MARGIN}
        query = {"tenant_id": self._tenant, "check_at": written, KEPT_UNTIL: None}
        is_complete = True
        with translated():
            if pages := [{"_id": page_ids_of(one.effect_id)} for one in work if one.is_replacement]:
                found = ids_of(chunks.find({"$or": pages, "tenant_id": self._tenant}, ["_id"]))
                chunks.delete_many(self._with_ids(unlisted_chunks(self._database, found)))
            sent_by = estimated_now(self._database) - SENDING
            unlisted = unlisted_chunks(self._database, ids_of(chunks.find(query, ["_id"], hint="check")))
            for chunk in chunks.find(self._with_ids(unlisted), hint=BY_ID):
                named = set(_EVENT_ID.findall(zlib.decompress(chunk["data"]).decode()))
                if named and named.isdisjoint(event_ids):
                    continue
                if named or chunk["check_at"] - CHUNK_CHECK <= sent_by:
                    chunks.delete_many({**self._with_ids([chunk["_id"]]), "check_at": chunk["check_at"]})
                else:
                    is_complete = False
        return is_complete

    def erase(self, events: Sequence[Event], transaction: Transaction) -> None:
        """Remove the events' data and subjects, and the copies of the subjects in their effects. A card's id stays."""
        session = transaction.session
        log = self._database["board_events"]
        every = {"tenant_id": self._tenant, "event_id": {"$in": [event.event_id for event in events]}}
        free_text_ids = [event.event_id for event in events if not event.attributes.concerns_card]
        with_free_text = {"tenant_id": self._tenant, "event_id": {"$in": free_text_ids}}
        copies = {**self._of_events(free_text_ids), "attributes.subject": {"$gt": ""}}
        with translated():
            log.update_many(every, {"$set": {"data": {}, "erased": True}}, hint="by_event_id", session=session)
            log.update_many(with_free_text, {"$set": {"subject": ""}}, hint="by_event_id", session=session)
            self._effects.update_many(copies, {"$set": {"attributes.subject": ""}}, hint=BY_ID, session=session)

    def _of_events(self, event_ids: Collection[str]) -> dict[str, Any]:
        keys = [join_key(self._tenant, event_id) for event_id in event_ids]
        return {**of_events(keys), "tenant_id": self._tenant}

    def _with_ids(self, ids: Collection[str]) -> dict[str, Any]:
        return {"_id": {"$in": list(ids)}, "tenant_id": self._tenant}
