"""All plays of the matrix."""

from __future__ import annotations

from tests.simulation.crash.backfill_plays import OF_BACKFILLS
from tests.simulation.crash.data_plays import OF_DATA
from tests.simulation.crash.event_erasure_plays import OF_EVENT_ERASURE
from tests.simulation.crash.flow_plays import OF_FLOW
from tests.simulation.crash.letter_plays import OF_LETTERS
from tests.simulation.crash.lifecycle_plays import OF_LIFECYCLE
from tests.simulation.crash.limit_plays import OF_LIMITS
from tests.simulation.crash.line_plays import OF_LINES
from tests.simulation.crash.match_plays import OF_MATCHES
from tests.simulation.crash.named_plays import OF_NAMED
from tests.simulation.crash.page_plays import OF_PAGES
from tests.simulation.crash.pause_plays import OF_PAUSES
from tests.simulation.crash.plays import OF_EFFECTS
from tests.simulation.crash.signal_plays import OF_SIGNALS
from tests.simulation.crash.staged_plays import OF_STAGED
from tests.simulation.crash.started_plays import OF_STARTED
from tests.simulation.crash.step_plays import OF_STEPS
from tests.simulation.crash.task_plays import OF_TASKS
from tests.simulation.crash.undo_plays import OF_UNDOS
from tests.simulation.crash.unique_plays import OF_UNIQUE
from tests.simulation.crash.wait_plays import OF_WAITS
from tests.simulation.crash.webhook_plays import OF_WEBHOOKS

PLAYS = (
    *OF_EFFECTS,
    *OF_LIFECYCLE,
    *OF_LETTERS,
    *OF_PAUSES,
    *OF_TASKS,
    *OF_FLOW,
    *OF_STEPS,
    *OF_SIGNALS,
    *OF_UNIQUE,
    *OF_NAMED,
    *OF_STAGED,
    *OF_DATA,
    *OF_BACKFILLS,
    *OF_EVENT_ERASURE,
    *OF_MATCHES,
    *OF_WEBHOOKS,
    *OF_UNDOS,
    *OF_LIMITS,
    *OF_PAGES,
    *OF_WAITS,
    *OF_LINES,
    *OF_STARTED,
)
