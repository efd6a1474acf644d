"""Search for an erasure, and list what may have the data although its arguments do not match."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING

from outbox_core.common.ids import join_key, task_key
from outbox_core.common.redaction import MAY_HAVE_SECRET, redact_value
from outbox_core.engine.model.call_messages import ENCODED, read_message
from outbox_core.engine.model.chunks import LARGE, is_large
from outbox_core.engine.workflows.steps import DELIVER, SIGNAL_ENTITY
from outbox_core.operations.masking import without_secrets
from outbox_core.operations.tasks.searching import ArgumentSearch
from outbox_core.tasks.display import BASE64, EMBEDDED, hides_arguments, json_text
from outbox_core.tasks.headers import RESULTS_OF

if TYPE_CHECKING:
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.events.model import Event
    from outbox_core.operations.erasing.leftovers import Leftovers
    from outbox_core.operations.events.store.search import MongoEventSearch

_MAY_BE_UNSEARCHABLE = f"{LARGE}|{ENCODED}|{BASE64}|{RESULTS_OF}|argsrepr|{MAY_HAVE_SECRET}"
_MAY_HAVE_SECRET = re.compile(MAY_HAVE_SECRET, re.IGNORECASE)
_IN_CHORD = "it is a chord whose body may have the data; erase one of its durable members"


class CountingSearch(ArgumentSearch):
    """Finds the same as its base, and counts what it cannot rule out. The count reveals nothing of a hidden value."""

    def __init__(self, text: str, leftovers: Leftovers) -> None:
        super().__init__(text)
        self._leftovers = leftovers
        self._covered: set[str] = set()
        """The keys of the tasks that match or are listed, and of their chords."""
        self._words = [re.compile(pattern, re.IGNORECASE) for pattern in self.patterns]
        self.patterns = tuple(f"{pattern}|{_MAY_BE_UNSEARCHABLE}" for pattern in self.patterns)

    def matches(self, effect: StoredEffect) -> bool:
        """Return whether a stored task has these arguments."""
        if effect.is_erased:
            return False
        is_match = super().matches(effect)
        is_selected = is_match or effect.task_id == self.task_id
        if is_selected:
            reason = ""
        elif effect.name in {DELIVER, SIGNAL_ENTITY}:
            reason = "holds a signal that may have the data" if self._may_be_in(effect.message) else ""
        else:
            reason = self._why_unsearchable(effect)
        if reason:
            self._leftovers.add_unsearchable(effect.effect_id, f"{effect.name} {reason}")
        if is_selected or reason:
            self._covered.add(effect.effect_id)
            self._covered.update(task_key(effect.tenant_id, member.chord_id) for member in effect.members)
        return is_match

    def check_other_copies(self, events: MongoEventSearch, tenant_id: str | None) -> None:
        """After searching the tasks, list what else may have the data. A found task's chord is deleted with it."""
        self._leftovers.add_unsearched(tenant_id)
        for chord in events.chord_bodies(tenant_id):
            if self._covered.isdisjoint([chord.key, *chord.called]) and self._may_be_in(chord.body):
                self._leftovers.add_unsearchable(chord.key, _IN_CHORD)

    def matches_event(self, event: Event) -> bool:
        """Return whether an event's subject and data have the terms."""
        if super().matches_event(event):
            return True
        content = [event.attributes.subject, event.data]
        text = json_text(content)
        if _MAY_HAVE_SECRET.search(text) and json_text(redact_value(content)) != text:
            self._leftovers.add_unsearchable(join_key(event.tenant_id, event.event_id), "it has a hidden value")
        return False

    def _why_unsearchable(self, task: StoredEffect) -> str:
        call = read_message(task.message)
        if is_large(task.message) or RESULTS_OF in call:
            return "has a large argument"
        if hides_arguments(task) or json_text(without_secrets(call)) != json_text(call):
            return "has a hidden argument"
        if isinstance(call.get("args"), str):
            return "has arguments that are not stored as JSON"
        later_steps = [call[field] for field in EMBEDDED if call.get(field)]
        if later_steps and all(word.search(json_text(redact_value(later_steps))) for word in self._words):
            return "holds the call of a later step, which may have the data"
        if self._may_be_in(task.outputs):
            return "has a result, error, step or signal that may have the data"
        return ""

    def _may_be_in(self, stored: object) -> bool:
        """Return whether stored texts have the terms, or a large, encoded or hidden value."""
        values = _parsed_texts(stored)
        text = json_text(values)
        if any(mark in text for mark in (LARGE, ENCODED, BASE64)):
            return True
        if _MAY_HAVE_SECRET.search(text) and json_text(redact_value(values)) != text:
            return True
        return all(word.search(text) for word in self._words) and self._has_terms(text)


def _parsed_texts(stored: object) -> list[object]:
    """Return the texts in a stored field. Those that are JSON are parsed, which removes their escapes."""
    if isinstance(stored, Mapping):
        stored = list(stored.values())
    if isinstance(stored, list):
        return [value for entry in stored for value in _parsed_texts(entry)]
    if not isinstance(stored, str):
        return []
    with suppress(ValueError, RecursionError):
        return [json.loads(stored)]
    return [stored]
