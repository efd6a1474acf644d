"""Collect what an erasure leaves."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.common.ids import join_key, task_key
from outbox_core.common.redaction import MAY_HAVE_SECRET, redact_value
from outbox_core.effects.chunks import LARGE, is_large
from outbox_core.effects.remains import MAX_LISTED, Remains
from outbox_core.operations.erasing.relatives import pages_of
from outbox_core.operations.erasing.results import ordinary_ids
from outbox_core.operations.erasing.work import TASKS_PER_WRITE, batch_sources
from outbox_core.operations.masking import without_secrets
from outbox_core.operations.tasks.searching import ArgumentSearch
from outbox_core.stores.mongo.features import UnlessIndexIsPending
from outbox_core.tasks.display import EMBEDDED, ENCODED, hides_arguments, json_text, read_message
from outbox_core.tasks.headers import RESULTS_OF

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Sequence

    from outbox_core.effects.dead_letters import SettleReport
    from outbox_core.effects.stored import StoredEffect
    from outbox_core.events.model import Event
    from outbox_core.store import Store

_MAY_BE_UNSEARCHABLE = f"{LARGE}|{ENCODED}|{RESULTS_OF}|argsrepr|{MAY_HAVE_SECRET}"
_MAY_HAVE_SECRET = re.compile(MAY_HAVE_SECRET, re.IGNORECASE)
_ORDINARY = "it is an ordinary task of the same workflow; AsyncResult(id).forget() removes its result"
_UNLISTED_CHUNKS = "large values of expired or changed calls were not searched; workers delete those within a day"
_NO_INDEX = "the events that these tasks have published cannot be listed until `outbox schema` has built an index"


def notes_on_ordinary_calls(work: Iterable[StoredEffect]) -> list[str]:
    """Name the tasks that have sent calls to the broker. Their ids are not stored."""
    names = sorted({effect.name for effect in work if effect.calls_ordinary})
    return [f"{name} has called ordinary tasks, whose results stay until result_expires has passed" for name in names]


def notes_on_expired_calls(store: Store) -> list[str]:
    """Say so if a result backend may have the results of calls that are no longer stored."""
    workers = store.workers.all()
    live = [worker for worker in workers if worker.alive]
    names = sorted({name for worker in live or workers for name in worker.outlasted})
    if not names:
        return []
    note = (
        f"the results of expired calls cannot be found, and those of tasks such as {', '.join(names)} are kept for "
        "longer than their calls; set result_expires no longer than the retention"
    )
    return [note]


class Leftovers:
    """The fields are those of `Remains`. An item is removed again if the same command erases it."""

    def __init__(self, store: Store, notes: Sequence[str]) -> None:
        self._store = store
        self.tasks: dict[str, str] = {}
        self.events: dict[str, str] = {}
        self.notes = [*notes, *notes_on_expired_calls(store)]
        self._unsearchable = 0
        self._unsearchable_ids: dict[str, str] = {}

    def add_unsearchable(self, key: str, reason: str) -> None:
        """Count a task or event that the search could not read in full."""
        self._unsearchable += 1
        if len(self._unsearchable_ids) < MAX_LISTED:
            self._unsearchable_ids[key] = reason

    def add_outputs(self, work: Sequence[StoredEffect], sources: Collection[str] = ()) -> None:
        """Note the ordinary tasks and the events that come from this work, or from these events and batches."""
        for effect in work:
            self.tasks |= {task_key(effect.tenant_id, task_id): _ORDINARY for task_id in ordinary_ids(effect)}
        self.notes += notes_on_ordinary_calls(work)
        publishers = {*sources, *(key for effect in work for key in (effect.effect_id, *batch_sources(effect)))}
        with UnlessIndexIsPending():
            for page in pages_of(sorted(publishers), TASKS_PER_WRITE):
                self.events |= dict.fromkeys(self._store.events.published_by(page), "erased work has published it")
            return
        self.notes.append(_NO_INDEX)

    def add_unlisted_chunks(self, tenant_id: str | None) -> None:
        """Note the large values that no task leads to, and that a search therefore cannot count."""
        if self._store.events.has_unlisted_chunks(tenant_id):
            self.notes.append(_UNLISTED_CHUNKS)

    def remove(self, key: str) -> None:
        """Take back a task or event that is erased after all."""
        self.tasks.pop(key, None)
        self.events.pop(key, None)
        if self._unsearchable_ids.pop(key, None):
            self._unsearchable -= 1

    def added_to(self, report: SettleReport, results: dict[str, str]) -> SettleReport:
        """Return the report with what remains, and a warning for each kind."""
        remains = Remains(
            tasks=self.tasks,
            events=self.events,
            results=results,
            unsearchable=self._unsearchable,
            unsearchable_ids=self._unsearchable_ids,
            notes=tuple(dict.fromkeys(self.notes)),
        )
        return replace(report, remains=remains, warnings=(*report.warnings, *remains.sections(0)))


class CountingSearch(ArgumentSearch):
    """Finds the same as its base, and counts what it cannot rule out. The count reveals nothing of a hidden value."""

    def __init__(self, text: str, leftovers: Leftovers) -> None:
        super().__init__(text)
        self._leftovers = leftovers
        self._words = [re.compile(pattern, re.IGNORECASE) for pattern in self.patterns]
        self.patterns = tuple(f"{pattern}|{_MAY_BE_UNSEARCHABLE}" for pattern in self.patterns)

    def matches(self, effect: StoredEffect) -> bool:
        """Return whether a stored task has these arguments."""
        if effect.is_erased:
            return False
        is_match = super().matches(effect)
        if not is_match and effect.task_id != self.task_id and (reason := self._why_unsearchable(effect)):
            self._leftovers.add_unsearchable(effect.effect_id, f"{effect.name} {reason}")
        return is_match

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
        return ""
