"""Join a workflow's stored documents and the signatures that they carry into one set of related items."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from outbox_core.common.payload import stored_text
from outbox_core.engine.model.order import EPOCH
from outbox_core.engine.model.outcomes import DropReason
from outbox_core.engine.workflows.chords import RESUME, ChordState, end_task_id
from outbox_core.operations.tasks.workflow.model import MAX_NODES, NOT_STORED
from outbox_core.tasks.canvas.plans import endings, follow_ons, id_in, inside, listed, options_of, unfold
from outbox_core.tasks.states import TaskState, task_state

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime
    from typing import Any

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.workflows.places import Place
    from outbox_core.operations.tasks.workflow.model import Kind
    from outbox_core.operations.tasks.workflow.reading import Records
    from outbox_core.tasks.canvas.plans import Signature

LINK = "link"
ERROR_LINK = "error link"
_FAILED = (TaskState.FAILED, TaskState.RAISED)


@dataclass(slots=True, eq=False)
class Item:
    """A node while it is worked out. The fields from `above` on are set by the outline."""

    id: str
    kind: Kind = "task"
    name: str = ""
    state: str = NOT_STORED
    stored: bool = False
    """Whether the task with this id is stored."""

    placed: bool = False
    """Whether it recorded its own place, which a signature then cannot change."""

    started: bool = False
    """Whether its turn has come."""

    ordinary: bool = False
    ignored: bool = False
    was_retried: bool = False
    has_id: bool = True
    after: str = ""
    parent: str = ""
    group: str = ""
    position: int = 0
    alias: str = ""
    """The id that was asked for, if the chord had it before it started."""

    role: str = ""
    note: str = ""
    above: Item | None = None
    before: Item | None = None
    stuck: bool = False
    is_missing: bool = False
    unread: int = 0
    members: dict[Item, Sequence[Item]] = field(default_factory=dict)
    """The steps of each member of a group, or of each call that a task has made, by the step at which it stands."""

    counts: Mapping[str, int] = field(default_factory=dict)
    is_folded: bool = False
    step: str = ""
    """The label of the `step.call` that has started a chord."""

    is_started_call: bool = False
    """Whether that step is from `step.start`."""

    is_awaited: bool = True
    """False if that step has its value, or is a started call that its task neither waits for nor has failed with."""

    waits_for: str = ""
    """The wait of that step's task in words, if the task is suspended."""

    call_number: int = 0
    """The place of that step among its task's calls, from 1."""

    turn: int = 0
    """The turn of its task's loop in which that step is, from 1."""

    undo_of: str = ""
    """The step whose work it undoes, if it is an undo."""

    calls_undos: bool = False
    """Whether it is a call of `outbox.undo` or one of its chords, which their undos stand for in the view."""


class Graph:
    """The items of a workflow, by id."""

    def __init__(self, records: Records) -> None:
        self.items: dict[str, Item] = {}
        self._records = records
        self._followers: dict[str, list[Item]] = {}
        self._links: set[Item] = set()
        """The stored items that have been matched with a link."""
        self._chord_of = {one: chord_id for chord_id, members in records.members.items() for one in members}

    def item(self, item_id: str) -> Item:
        """Return an item, which is added if it is new."""
        found = self.items.get(item_id)
        if found is None:
            found = self.items[item_id] = Item(item_id)
        return found

    def add_task(self, task_id: str, task: StoredEffect, now: datetime) -> None:
        """Add a stored task. A call of `outbox.publish` stands for its ordinary task."""
        place = self._records.places[task_id]
        name = task.name
        state = task_state(task, now)
        item = self.item(place.publishes[0] if place.publishes else task_id)
        self._put(item, place, placed=task.place is not None)
        if place.publishes:
            item.name = place.publishes[-1]
            item.ordinary = True
            item.started = state is TaskState.SUCCEEDED
            if not item.started or task_id == self._records.asked_id:
                self.items[task_id] = Item(task_id, name=name, state=state, stored=True, started=True, parent=item.id)
        elif task.outcome == DropReason.REPLACED:
            item.name = name
            item.placed = item.started = False
            item.note = f"takes over the id of the replaced {name}"
        else:
            item.name = name
            item.state = state
            item.stored = True
            item.ignored = task.outcome == DropReason.IGNORED
            item.was_retried = bool(task.retries or task.attempts)

    def add_chord(self, chord_id: str, chord: Mapping[str, Any]) -> None:
        """Add a stored chord, with the task that ends it."""
        item = self.item(chord_id)
        item.kind = "chord"
        self._put(item, self._records.places[chord_id], placed="place" in chord)
        for state in (ChordState.SUCCEEDED, ChordState.FAILED):
            if ending := self.items.get(end_task_id(chord_id, state)):
                ending.parent = chord_id
                ending.after = ""
        for position, task_id in enumerate(self._records.members[chord_id]):
            member = self.items.get(task_id)
            if member and not member.group:
                member.group = chord_id
                member.position = position

    def _put(self, item: Item, place: Place, *, placed: bool) -> None:
        item.after = place.after
        item.parent = place.parent
        item.group = place.group
        item.position = place.position
        item.role = ERROR_LINK if place.on_error else ""
        item.placed = placed
        item.started = True
        if item.after or item.parent:
            self._followers.setdefault(item.after or item.parent, []).append(item)

    def add_plan(self, item: Item, options: Mapping[str, Any]) -> str:
        """Add what follows an item, and return the id at which its chain ends."""
        for name, role in (("link", LINK), ("link_error", ERROR_LINK)):
            for signature in listed(options.get(name)):
                self._add_link(item, signature, role, options)
        last = item.id
        for signature in listed(options.get("chain"))[::-1]:
            last = self._add(signature, last, item.group)
        return last

    def _add_link(self, item: Item, signature: Signature, role: str, plan: Mapping[str, Any]) -> None:
        first = signature
        while steps := inside(first, "tasks", "header"):
            first = steps[0]
        if not id_in(options_of(first)):
            if called := self._called_as_link(item, stored_text(first, "task"), role, plan):
                self._links.add(called)
                called.role = role
                called.after = item.id
                if signature.get("subtask_type") is None:  # Celery calls error links as a group.
                    called.group = ""
                return
            if item.state == TaskState.SUCCEEDED or (role == ERROR_LINK and item.state in {NOT_STORED, *_FAILED}):
                return
        self._add(signature, item.id, "", role)

    def _called_as_link(self, item: Item, name: str, role: str, plan: Mapping[str, Any]) -> Item | None:
        """Return the stored task or chord that a link without an id has become, if it was called.

        The name alone does not tell, because the item's steps, its chain and its other links may use the same task.
        """
        if item.state not in {TaskState.SUCCEEDED, *_FAILED}:
            return None
        planned = {id_in(options_of(signature)) for signature in unfold(follow_ons(plan))}
        for task in self._followers.get(item.id, ()):
            if task.name != name or task.id in planned:
                continue
            called = self.items.get(self._chord_of.get(task.id, ""), task)
            follows_item = called.after == item.id or not called.placed  # A stored call may have no place.
            follows_error = called.role == ERROR_LINK or item.state in _FAILED
            if follows_item and follows_error == (role == ERROR_LINK) and called not in self._links:
                return called
        return None

    def _add(self, signature: Signature, after: str, group: str, role: str = "", position: int = 0) -> str:
        """Add a signature, and return the id at which it ends."""
        kind = signature.get("subtask_type")
        options = options_of(signature)
        if kind == "chain":
            for step in inside(signature, "tasks"):
                after = self._add(step, after, group, role, position)
                role = ""
        elif kind == "chord":
            header = inside(signature, "header")
            is_group = len(header) == 1 and header[0].get("subtask_type") == "group"
            members = header[0] if is_group else {"subtask_type": "group", "kwargs": {"tasks": header}}
            members = self._as_started(members)
            after = self._add(members, after, group, role, position)
            self.item(after).kind = "chord"
            for body in inside(signature, "body"):
                after = self._add(body, after, group)
        elif signature.get("task") == RESUME:
            self.item(after).name = "step.call"
        else:
            after = self._add_one(signature, after, group, role, position).id
        return self.add_plan(self.item(after), options) if after else after

    def _as_started(self, header: Signature) -> Signature:
        """Return a header with its stored chord's id. Celery may have given it a new one when the chord started."""
        *_, member = endings(header)
        chord_id = self._chord_of.get(id_in(options_of(member)))
        if chord_id is None:
            return header
        if id_in(options_of(header)) == self._records.asked_id:
            self.item(chord_id).alias = self._records.asked_id
        return {**header, "options": {**options_of(header), "task_id": chord_id}}

    def _add_one(self, signature: Signature, after: str, group: str, role: str, position: int) -> Item:
        own_id = id_in(options_of(signature))
        item = self.item(own_id or f"#{len(self.items)}")
        item.has_id = bool(own_id)
        item.name = item.name if item.stored else stored_text(signature, "task")
        item.role = role or item.role
        repeated = role == ERROR_LINK and item.after
        if not item.placed and not repeated:
            item.after = after
            item.group = group
            item.position = position
        elif not item.after:
            item.after = after
            item.group = group or item.group
        elif group:
            item.group = group
        if signature.get("subtask_type") == "group":
            item.kind = "group" if item.kind == "task" else item.kind
            item.name = ""
            for index, member in enumerate(inside(signature, "tasks")):
                self._add(member, "", item.id, position=index)
        return item

    def add_undecoded(self, item: Item, ids: list[str]) -> None:
        """Add the later ids of a call whose signatures cannot be read."""
        for position, item_id in enumerate([one for one in ids if one not in self.items][:MAX_NODES]):
            note = "a later step; its signature is not JSON"
            self.items[item_id] = Item(item_id, after=item.id, group=item.group, position=position, note=note)

    def mark_ordinary(self) -> None:
        """Mark the later steps that their sender knew not to be durable."""
        for place in self._records.places.values():
            for item in map(self.items.get, place.ordinary):
                if item and not item.stored:
                    item.ordinary = True

    def add_missing(self) -> None:
        """Add the groups, and the earlier tasks that are not stored."""
        for item in list(self.items.values()):
            if item.group and item.group not in self.items:
                self.items[item.group] = Item(item.group, "group")
            earlier = item.after or item.parent
            if earlier and earlier not in self.items:
                self.items[earlier] = Item(earlier, group=item.group if item.after else "", position=item.position)


def build_graph(records: Records, now: datetime) -> dict[str, Item]:
    """Return the items of a workflow, by id."""
    graph = Graph(records)
    for task_id, task in reversed(records.tasks.items()):
        graph.add_task(task_id, task, now)
    for chord_id, chord in records.chords.items():
        graph.add_chord(chord_id, chord)

    def item_of(own_id: str) -> Item:
        publishes = records.places[own_id].publishes
        return graph.item(publishes[0] if publishes else own_id)

    def age(own_id: str) -> tuple[bool, datetime]:
        """Later plans win, because a task may have been replaced."""
        task = records.tasks.get(own_id)
        created_at = task.created_at if task else None
        return item_of(own_id).state != TaskState.SUCCEEDED, created_at or EPOCH

    for own_id in sorted(records.plans, key=age):
        is_replaced = own_id in records.tasks and records.tasks[own_id].outcome == DropReason.REPLACED
        if not is_replaced:
            with suppress(RecursionError):
                graph.add_plan(item_of(own_id), records.plans[own_id])
    graph.add_missing()
    for own_id, ids in records.undecoded.items():
        if item_of(own_id).state != TaskState.SUCCEEDED:
            graph.add_undecoded(item_of(own_id), ids)
    asked_id = records.asked_id
    if asked_id not in graph.items and not any(item.alias for item in graph.items.values()):
        graph.items[asked_id] = Item(asked_id, parent=item_of(records.first[0]).id if records.first else "")
    graph.mark_ordinary()
    return graph.items
