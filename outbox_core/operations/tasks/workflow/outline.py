"""Put a workflow's items in display order, and work out the states that are not stored and what the rest waits for."""

from __future__ import annotations

from collections import Counter, defaultdict
from operator import attrgetter
from typing import TYPE_CHECKING

from outbox_core.common.ids import is_built_in
from outbox_core.engine.workflows.steps import StepKind, wait_target
from outbox_core.operations.tasks.workflow.graph import ERROR_LINK
from outbox_core.operations.tasks.workflow.model import (
    BY_URGENCY,
    NEVER,
    NOT_READ,
    NOT_STORED,
    ORDINARY,
    state_label,
)
from outbox_core.tasks.states import TaskState

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from outbox_core.operations.tasks.workflow.graph import Item
    from outbox_core.operations.tasks.workflow.reading import Records

_SUCCEEDED = TaskState.SUCCEEDED.value
_FAILED = TaskState.FAILED.value
_ENDINGS = {_FAILED: "failed", TaskState.RAISED.value: "raised", TaskState.CANCELLED.value: "was cancelled"}
_ENDED_BADLY = tuple(_ENDINGS)


def outline(items: dict[str, Item], records: Records) -> list[Item]:
    """Return the items in display order. It does not recurse, because tasks may call each other to any depth."""
    return _Outline(items, records).walk()


class _Outline:
    def __init__(self, items: dict[str, Item], records: Records) -> None:
        self._items = items
        self._records = records
        self._members: defaultdict[Item, list[Item]] = defaultdict(list)
        self._called: defaultdict[Item, list[Item]] = defaultdict(list)
        """The items that each item has called."""
        self._followers: defaultdict[Item, list[Item]] = defaultdict(list)
        """The items that come directly after each item. One with a `role` is not a step of its chain."""
        self._passed: set[Item] = set()
        """The items that must have ended, because a later one has started."""
        self._blame: dict[Item, str] = {}
        """Why what follows an item will not run."""
        self._roots: list[Item] = []
        heads = dict.fromkeys(filter(self._is_head, items.values()))
        for item in heads:
            self._add_member(item)
        for item in items.values():
            if item not in heads:
                self._attach(item)
        for members in self._members.values():
            members.sort(key=attrgetter("position"))
        for called in self._called.values():
            called.sort(key=attrgetter("call_number"))
        for followers in self._followers.values():
            followers.sort(key=lambda one: one.role == ERROR_LINK)
        self._mark_passed()

    def _is_head(self, item: Item) -> bool:
        """Return whether an item is a group's member, or the first step of one."""
        if not item.group or item.group in (item.id, item.after):
            return False
        before = self._items.get(item.after)
        return before is None or item.group not in (before.group, before.after)

    def _add_member(self, item: Item) -> None:
        group = self._items[item.group]
        self._members[group].append(item)
        group.started = group.started or item.started
        if group.kind == "task":
            group.kind = "group"
        if not (group.placed or group.after or group.parent):
            group.after = item.after
            group.parent = item.parent
            group.role = group.role or item.role

    def _attach(self, item: Item) -> None:
        if item.after in self._items:
            self._followers[self._items[item.after]].append(item)
        elif item.parent in self._items:
            self._called[self._items[item.parent]].append(item)
        else:
            self._roots.append(item)

    def _mark_passed(self) -> None:
        """Find the items that must have ended, because a later one has started."""
        for item in self._items.values():
            before = self._items.get(item.after) if item.started and item.role != ERROR_LINK else None
            while before and before not in self._passed:
                self._passed.add(before)
                before = self._items.get(before.after)

    def walk(self) -> list[Item]:
        order: dict[Item, None] = {}
        for root in (*self._roots, *self._items.values()):  # Only malformed documents can form a cycle.
            # A tuple (item, above, before) is an item to enter. A bare item is one to leave.
            stack: list[tuple[Item, Item | None, Item | None] | Item] = [] if root in order else [(root, None, None)]
            while stack:
                entry = stack.pop()
                if not isinstance(entry, tuple):
                    self._leave(entry)
                    continue
                item, above, before = entry
                if item in order:
                    continue
                order[item] = None
                item.above = above
                item.before = before
                self._enter(item)
                if followers := self._followers.get(item):
                    stack += [(one, above, item) for one in reversed(followers) if not one.role]
                    stack += [(one, item, item) for one in reversed(followers) if one.role]
                stack.append(item)
                for inner in (self._called.get(item), self._members.get(item)):
                    if inner:
                        stack += [(one, item, None) for one in reversed(inner)]
        return list(order)

    def _enter(self, item: Item) -> None:
        """Infer an item's state if it is not stored, and record whether it prevents later items from running."""
        if item.stored:
            if item.state in _ENDED_BADLY:
                self._blame[item] = f"{item.name} {_ENDINGS[item.state]}"
            elif item.ignored:
                self._blame[item] = f"{item.name} raised Ignore"
                item.note = "raised Ignore"
            return
        reason = "" if item.started or item in self._passed else self._obstacle(item)
        if reason:
            item.state = NEVER
            item.note = f"will not run, because {reason}"
            self._blame[item] = reason
        elif item.kind == "task":
            self._infer(item)

    def _obstacle(self, item: Item) -> str:
        """Return why an item that has not started never will, or ""."""
        before = item.before
        if before is None:
            return self._blame.get(item.above, "") if item.above and item.above.state == NEVER else ""
        if item.role == ERROR_LINK:
            return "nothing failed" if all(one.state == _SUCCEEDED for one in self._sequence(before)) else ""
        return self._blame.get(before, "")

    def _infer(self, item: Item) -> None:
        """Give a state to a task that is not stored."""
        reported = self._records.reports.get(item.id)  # Whether it succeeded, or None if no chord knows.
        has_called = item in self._called and not item.ordinary and not item.note
        if reported is False:
            item.state = _FAILED
            self._blame[item] = f"{item.name or item.id} failed"
        elif reported or item in self._passed:
            item.state = _SUCCEEDED
        elif item.ordinary:
            item.state = ORDINARY
            return
        elif not has_called:
            return
        item.is_missing = True
        gone = "expired or ordinary" if self._records.exact else "not read"
        item.note = "ordinary task" if item.ordinary else gone

    def _leave(self, item: Item) -> None:
        """Decide whether the workflow waits for an item, once its members and calls have their states."""
        if item.calls_undos:
            return
        if item.kind != "task":
            self._sum_up(item)
            return
        if item in self._called:
            self._count_called(item)
        if (item.state == _SUCCEEDED and not item.ignored) or item.undo_of:
            return
        if item.stored:
            item.stuck = self._waits_for_stored(item)
        elif item.state == ORDINARY:
            item.stuck = self._waits_for_ordinary(item)
        else:
            item.stuck = item.state == _FAILED

    def _waits_for_stored(self, item: Item) -> bool:
        """Return whether the workflow waits for a stored task that has not succeeded, or has raised Ignore."""
        if item.state == TaskState.SUSPENDED and self._has_unfinished_call(item):
            return False  # It waits for the tasks of that call instead.
        has_followers = any(one.role != ERROR_LINK for one in self._followers.get(item, ()))
        is_last = not has_followers and item.id not in self._records.reports
        if is_last and item.ignored:
            return False
        is_in_canvas = bool(item.before or item.group or has_followers)
        return is_in_canvas or item.name.startswith("outbox.")

    def _has_unfinished_call(self, item: Item) -> bool:
        task = self._records.tasks.get(item.id)
        if task and not task.waits_for.startswith(wait_target(StepKind.CALL, "")):  # Its calls are started ones.
            return False
        calls = [one for one in self._called.get(item, ()) if one.kind == "chord"]
        return any(call.state not in (_SUCCEEDED, *_ENDED_BADLY) for call in calls)

    def _waits_for_ordinary(self, item: Item) -> bool:
        """Return whether an ordinary task should have been published, and a chord or a durable task needs its end."""
        follows_success = item.before is not None and item.before.state == _SUCCEEDED
        is_due = item.started or follows_success
        is_awaited = item.id in self._records.reports or any(not one.ordinary for one in self._sequence(item))
        return is_due and is_awaited and not self._is_held(item)

    def _is_held(self, item: Item) -> bool:
        """Return whether one of the outbox's own tasks has yet to publish a task or to end a chord."""
        return any(one.stuck and one.name.startswith("outbox.") for one in self._called.get(item, ()))

    def _sequence(self, first: Item) -> list[Item]:
        """Return an item and the steps after it."""
        steps = {first: None}
        waiting = [first]
        while waiting:
            for one in self._followers.get(waiting.pop(), ()):
                if not one.role and one not in steps:
                    steps[one] = None
                    waiting.append(one)
        return list(steps)

    def _sum_up(self, group: Item) -> None:
        """Give a group the state of its members, and a note that counts them."""
        counts = self._count_members(group)
        self._count_unread(group, counts)
        group.counts = _in_order(counts)
        if group.state == NEVER:
            return
        if not group.started and group not in self._passed:
            noun = "member" if counts.total() == 1 else "members"
            group.note = f"{counts.total():,} {noun}"
            return
        group.note = ", ".join(f"{count:,} {state_label(state)}" for state, count in group.counts.items())
        group.is_missing = counts[NOT_READ] > 0
        chord = self._records.chords.get(group.id, {})
        if chord.get("succeeded") or group in self._passed:
            self._blame.pop(group, None)
            group.state = _SUCCEEDED
            return
        group.state = next((state for state in BY_URGENCY if counts[state]), NOT_STORED)
        if group.state == _SUCCEEDED and group.id in self._records.chords:
            self._mark_not_ended(group, counts)

    def _mark_not_ended(self, chord: Item, counts: Counter[str]) -> None:
        """Show a chord as waiting, because it has not ended although the members that were read have succeeded."""
        chord.state = TaskState.WAITING.value
        has_other_cause = chord in self._blame or self._is_held(chord) or counts[NOT_READ]
        if not has_other_cause:
            chord.stuck = True
            chord.note += "; a worker has yet to run outbox.chord_check"

    def _count_members(self, group: Item) -> Counter[str]:
        """Count the members by state, and note the first that keeps what follows the group from running."""
        self._set_members(group, self._members.get(group, ()))
        for member in group.members:
            if member in self._blame:
                self._blame.setdefault(group, self._blame[member])
        return Counter(str(member.state) for member in group.members)

    def _count_called(self, task: Item) -> None:
        """Count the tasks that a task has called, apart from the outbox's own, undos and members of groups."""
        called = [one for one in self._called[task] if one.kind == "task" and not is_built_in(one.name)]
        self._set_members(task, [one for one in called if not one.undo_of])
        task.counts = _in_order(Counter(str(member.state) for member in task.members))

    def _set_members(self, item: Item, heads: Iterable[Item]) -> None:
        """A chain counts as its first step that has not succeeded."""
        for head in heads:
            steps = self._sequence(head) if head in self._followers else (head,)
            current = next((one for one in steps if one.state != _SUCCEEDED or one.ignored), head)
            item.members[current] = steps

    def _count_unread(self, chord: Item, counts: Counter[str]) -> None:
        """Add the members that have expired or were not read."""
        members = self._records.members.get(chord.id, ())
        missing = len(members) - counts.total()
        if missing <= 0:
            return
        reports = [self._records.reports.get(one) for one in members if one not in self._items]
        chord.unread = min(missing, len(reports))
        succeeded = min(chord.unread, reports.count(True))
        counts[_SUCCEEDED] += succeeded
        counts[NOT_READ] += chord.unread - succeeded


def _in_order(counts: Counter[str]) -> Mapping[str, int]:
    return {state: counts[state] for state in (*BY_URGENCY, NOT_READ) if counts[state]}
