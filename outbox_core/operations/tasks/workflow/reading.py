"""Collect the stored tasks and chords of a workflow, starting from any of its ids.

Tasks are first read without their messages, because each step of a chain carries all the later ones.
"""

from __future__ import annotations

from heapq import nsmallest
from itertools import islice
from typing import TYPE_CHECKING, Any, NamedTuple

from outbox_core.common.payload import stored_ids, stored_text
from outbox_core.engine.model.call_messages import read_message
from outbox_core.engine.model.deadlines import DEADLINE_AT
from outbox_core.engine.model.effect import DEFAULT_TENANT
from outbox_core.engine.model.states import State
from outbox_core.engine.workflows.chords import ChordState, end_task_id
from outbox_core.engine.workflows.places import Place, root_key, stored_place
from outbox_core.errors import InvalidInputError
from outbox_core.operations.tasks.latest_steps import with_all_calls
from outbox_core.operations.tasks.lookup import with_undone_secrets
from outbox_core.operations.tasks.store.workflows import MongoWorkflows, member_ids
from outbox_core.operations.tasks.undos import UNDO_FIELDS
from outbox_core.operations.tasks.workflow.model import MAX_NODES
from outbox_core.tasks.canvas.plans import follow_ons, id_in, listed, membership, options_of, unfold

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.store.store import Store

MAX_TASKS = 15_000
_MAX_CHORDS = 1_000
_MAX_ROUNDS = 30
_MAX_MESSAGE_CHARS = 3_000_000
_FIRST_MATCHES = 20
_SMALL_MESSAGE_CHARS = 10_000
_CALLERS_AT_ONCE = 10

_OUTLINE = (
    "_id", "event_id", "bot_id", "state", "outcome", "waits_for", "attempts", "retries", "not_before", "place",
    *UNDO_FIELDS,
)  # fmt: skip
_DETAIL = (
    *_OUTLINE, "tenant_id", "queue", "last_error", "claimed_by", "claimed_at", "created_at", "updated_at",
    "done_at", "ran", "error_class", "error_at", "origin", "steps.0.began", "steps.0.at", "error_step", "open_wait",
    "claims", "history", "stopped", DEADLINE_AT,
)  # fmt: skip
_CALLER = (*_OUTLINE, "tenant_id", "steps", "set_aside", "open_wait", "claims", "message")
_CHORD = ("tenant_id", "chord_id", "shape", "succeeded", "failed", "place")


def read_workflow(store: Store, any_id: str, tenant_id: str | None) -> Records | None:
    """Return what is stored around an id, or None. Raises InvalidInputError if several tenants have the id."""
    reads = store.part(MongoWorkflows)
    fields = (*_OUTLINE, "tenant_id")
    keys = [any_id, root_key(any_id)]
    tasks = reads.tasks(tenant_id, [any_id], fields)
    naming = reads.related_tasks(tenant_id, keys, fields, _FIRST_MATCHES)
    chords = reads.related_chords(tenant_id, keys, _CHORD, _FIRST_MATCHES)
    if not (tasks or naming or chords):  # A chord that nothing names can be found only by its key.
        chords = reads.chords(tenant_id or DEFAULT_TENANT, [any_id], _CHORD)
    tenants = sorted({task.tenant_id for task in (*tasks, *naming)} | {stored_text(one, "tenant_id") for one in chords})
    if not tenants:
        return None
    if len(tenants) > 1:
        raise InvalidInputError(f"the id {any_id} is in several tenants ({', '.join(tenants[:5])}); name one")
    records = Records(store, tenants[0], any_id)
    records.collect([*tasks, *naming], chords)
    return records


class _Urgency(NamedTuple):
    """Sorts first the tasks and chords whose messages are most likely to name steps that are not stored."""

    is_passed: bool
    """Whether the steps after it are stored, and have their own places."""
    was_found_later: bool
    """Whether it is not among the first two that the requested id has led to."""
    is_task: bool
    has_not_failed: bool


class Records:
    """The documents of one workflow, by task id or chord id.

    `plans` has the signatures that follow a task or chord, in the form of options, if its message was read. `reports`
    says whether a chord's member has succeeded, or is None while the chord waits for it.
    """

    def __init__(self, store: Store, tenant_id: str, asked_id: str) -> None:
        self.tenant_id = tenant_id
        self.asked_id = asked_id
        self.tasks: dict[str, StoredEffect] = {}
        self.chords: dict[str, Mapping[str, Any]] = {}
        self.places: dict[str, Place] = {}
        self.members: dict[str, list[str]] = {}
        self.plans: dict[str, Mapping[str, Any]] = {}
        self.undecoded: dict[str, list[str]] = {}
        self.reports: dict[str, bool | None] = {}
        self.first: list[str] = []
        self.exact = True
        self._store = store
        self._reads = store.part(MongoWorkflows)
        self._ids: dict[str, None] = {}
        self._keys: dict[str, None] = {}
        self._done_ids: set[str] = set()
        self._done_keys: set[str] = set()
        self._detailed: set[str] = set()
        self._with_steps: set[str] = set()
        self._listed: set[str] = set()
        self._reported: set[str] = set()
        self._chars_left = _MAX_MESSAGE_CHARS
        self._plans_left = MAX_NODES
        self._started: frozenset[str] | None = None

    def collect(self, tasks: Sequence[StoredEffect], chords: Sequence[Mapping[str, Any]]) -> None:
        """Follow the ids in these documents until no new ones appear."""
        self._add_tasks(tasks)
        self._add_chords(chords)
        self.first = list(self.places)
        for _ in range(_MAX_ROUNDS):
            if not (self._read_related() or self._read_ids() or self._read_plans() or self._read_reports()):
                return
        self.exact = False

    def note_started(self, started: frozenset[str] | None) -> None:
        """Mark the claimed tasks that are not among these effects as reserved."""
        self._started = started
        self.tasks = {task_id: task.with_started(started) for task_id, task in self.tasks.items()}

    def read_details(self, task_ids: Iterable[str]) -> None:
        """Read what a StoredTask needs. Once too much has been read, a message is read only to mask a step's name."""
        self._chars_left = _MAX_MESSAGE_CHARS
        missing = [task_id for task_id in task_ids if task_id not in self._detailed]
        rest = self._read_messages(missing)
        tasks = self._reads.tasks(self.tenant_id, rest, _DETAIL) if rest else ()
        named = [task.task_id for task in tasks if task.waits_for or task.error_step]
        for task in (*tasks, *(self._reads.tasks(self.tenant_id, named, (*_DETAIL, "message")) if named else ())):
            self._keep_details(task)

    def read_steps(self, task_ids: Sequence[str]) -> Iterator[StoredEffect]:
        """Yield tasks with their calls, each only once. Few are read at a time, because results can be large."""
        unread = [task_id for task_id in task_ids if task_id not in self._with_steps]
        self._with_steps.update(unread)
        for start in range(0, len(unread), _CALLERS_AT_ONCE):
            some = unread[start : start + _CALLERS_AT_ONCE]
            for task in with_undone_secrets(self._store, self._reads.tasks(self.tenant_id, some, _CALLER)):
                yield with_all_calls(self._store, task)

    def _add_tasks(self, tasks: Iterable[StoredEffect]) -> None:
        for task in tasks:
            task_id = task.task_id
            if task_id and task_id not in self.tasks:
                self.tasks[task_id] = task
                self._add_place(task_id, task.place or Place())

    def _add_chords(self, chords: Iterable[Mapping[str, Any]]) -> None:
        for chord in chords:
            chord_id = stored_text(chord, "chord_id")
            if not chord_id or chord_id in self.chords:
                continue
            place = stored_place(chord.get("place")) or Place()
            self.chords[chord_id] = chord
            self.members[chord_id] = member_ids(chord)
            self._add_place(chord_id, place)
            self._want(self.members[chord_id])
            self._listed.update(self.members[chord_id])
            if place.root:  # Its members have the same root.
                self._done_keys.add(chord_id)
            self._keys |= dict.fromkeys((chord_id, root_key(chord_id)))
            if not chord.get("succeeded"):
                self._want(end_task_id(chord_id, state) for state in (ChordState.SUCCEEDED, ChordState.FAILED))

    def _add_place(self, own_id: str, place: Place) -> None:
        self.places[own_id] = place
        self._keys[root_key(place.root or (place.publishes[0] if place.publishes else own_id))] = None
        self._keys[place.group] = None
        self._want((place.root, place.after or place.parent, place.group))

    def _want(self, ids: Iterable[str]) -> None:
        for one in ids:
            self._ids[one] = None

    def _read_related(self) -> bool:
        keys = [key for key in self._keys if key and key not in self._done_keys]
        self._keys.clear()
        self._done_keys.update(keys)
        if not keys or not self.exact:
            return False
        chords = self._reads.related_chords(self.tenant_id, keys, _CHORD, _MAX_CHORDS)
        self._add_chords(chords)
        may_repeat = not all(key.startswith("#") for key in keys)  # A group's members were also found by their root.
        limit = max(MAX_TASKS - (0 if may_repeat else len(self.tasks)), MAX_NODES)
        tasks = self._reads.related_tasks(self.tenant_id, keys, _OUTLINE, limit)
        self._add_tasks(tasks)
        self.exact = len(tasks) < limit and len(self.tasks) < MAX_TASKS and len(self.chords) < _MAX_CHORDS
        return True

    def _read_ids(self) -> bool:
        unknown = [one for one in self._ids if one and one not in self.places and one not in self._done_ids]
        unknown.sort(key=self._listed.__contains__)
        ids = unknown[: max(MAX_TASKS - len(self.tasks), 2 * MAX_NODES)]
        self.exact = self.exact and len(ids) == len(unknown)
        self._ids.clear()
        self._done_ids.update(ids)
        if ids:
            self._add_tasks(self._reads.tasks(self.tenant_id, ids, _OUTLINE))
        if others := [one for one in ids if one not in self.tasks and one not in self._listed]:
            self._add_chords(self._reads.chords(self.tenant_id, others[:_MAX_CHORDS], _CHORD))
        return bool(ids)

    def _read_plans(self) -> bool:
        """Read the messages that are most likely to name steps that are not stored."""
        if self._chars_left <= 0 or not self._plans_left:
            return False
        unread = [one for one in self.places if one not in self.plans]
        ranked = nsmallest(self._plans_left, unread, key=self._urgency)
        if len(self.places) > MAX_NODES:
            ranked = [one for one in ranked if not self._urgency(one).is_passed]
        self._plans_left -= len(ranked)
        for chord_id in (one for one in ranked if one in self.chords and self._chars_left > 0):
            self._read_body(chord_id)
        task_ids = [one for one in ranked if one not in self.chords]
        self._read_messages(task_ids)
        for task_id in task_ids:
            self._add_plan(task_id)
        return bool(ranked)

    def _urgency(self, own_id: str) -> _Urgency:
        task = self.tasks.get(own_id)
        chord = self.chords.get(own_id, {})
        was_found_later = own_id not in self.first[:2]
        has_successors = bool(chord.get("succeeded")) or (task is not None and self._has_stored_successors(task))
        return _Urgency(
            is_passed=has_successors and was_found_later,
            was_found_later=was_found_later,
            is_task=not chord,
            has_not_failed=task is None or task.state != State.FAILED,
        )

    def _has_stored_successors(self, task: StoredEffect) -> bool:
        has_succeeded = task.state == State.DONE and not task.has_failed
        has_known_place = task.place is not None or task.task_id in self._listed
        return has_succeeded and has_known_place and not self.places[task.task_id].publishes

    def _read_body(self, chord_id: str) -> None:
        self.plans[chord_id] = {}
        for chord in self._reads.chords(self.tenant_id, [chord_id], ("body", "related")):
            self._chars_left -= len(stored_text(chord, "body"))
            body = listed(read_message(chord.get("body")).get("args"))
            self._set_plan(chord_id, {"chain": body}, stored_ids(chord.get("related")), decoded=bool(body))

    def _read_messages(self, task_ids: Sequence[str]) -> Sequence[str]:
        """Read whole calls while there is room for them, and return the ids of the others."""
        size = 2
        while task_ids and self._chars_left > 0:
            tasks = self._reads.tasks(self.tenant_id, task_ids[:size], (*_DETAIL, "message", "related"))
            task_ids = task_ids[size:]
            chars = [len(task.message) for task in tasks]
            self._chars_left -= sum(chars)
            size = 25 if max(chars, default=0) < _SMALL_MESSAGE_CHARS else 2
            for task in with_undone_secrets(self._store, tasks):
                self._keep_details(task)
        return task_ids

    def _keep_details(self, task: StoredEffect) -> None:
        if task.task_id in self.tasks:
            self.tasks[task.task_id] = task.with_started(self._started)
            self._detailed.add(task.task_id)

    def _add_plan(self, task_id: str) -> None:
        task = self.tasks[task_id]
        call = read_message(task.message)
        options: Mapping[str, Any] = {
            **call,
            "link": call.get("callbacks"),
            "link_error": call.get("errbacks"),
            "group_id": call.get("group"),
        }
        if self.places[task_id].publishes:
            options = options_of(call.get("kwargs"))
        elif task.place is None:
            self._add_place(task_id, _place_in(task_id, options))
        self._set_plan(task_id, options, task.related, decoded=bool(follow_ons(options)))

    def _set_plan(self, own_id: str, options: Mapping[str, Any], related: Sequence[str], *, decoded: bool) -> None:
        self.plans[own_id] = options
        self._want(id_in(options_of(signature)) for signature in unfold(follow_ons(options)))
        if not decoded and related:
            self.undecoded[own_id] = [one for one in related if not one.startswith("#")]

    def _read_reports(self) -> bool:
        chord_ids = [one for one in self.chords if one not in self._reported]
        if not chord_ids:
            return False
        self._reported.update(chord_ids)
        unended = [one for one in chord_ids if not self.chords[one].get("succeeded")]
        found = self._reads.open_members(self.tenant_id, unended, MAX_TASKS) if unended else ()
        members = [task_id for chord_id in chord_ids for task_id in self.members[chord_id]]
        if len(found) < MAX_TASKS:
            self.reports |= dict.fromkeys(members, True)
        reports = {stored_text(one, "task_id"): None if one.get("waiting") else False for one in found}
        self.reports |= reports
        self._want(islice((one for one in (*reports, *members) if one not in self.places), MAX_NODES))
        return True


def _place_in(task_id: str, options: Mapping[str, Any]) -> Place:
    """Return the place that a message gives. A chord's member stores none, and other calls may lack one too."""
    group, position = membership({"options": options})
    parent = id_in(options, "parent_id")
    if not group and id_in(options, "group_id"):  # A chord's body.
        return Place(root=id_in(options, "root_id"), after=id_in(options, "group_id"))
    if parent == task_id:
        parent = ""
    return Place(root=id_in(options, "root_id"), parent=parent, group=group, position=position)
