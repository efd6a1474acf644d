"""The message of an erased task, and the filter of the index `built_in`. Changing either needs a schema step."""

from __future__ import annotations

from outbox_core.engine.model.states import State

ERASED_MESSAGE = '{"args":[],"kwargs":{},"argsrepr":"(erased)"}'

DONE_BUILT_IN = {"state": State.DONE.value, "bot_id": {"$gte": "outbox.", "$lt": "outbox/"}}

WITH_MESSAGE = [{"message": {"$lt": ERASED_MESSAGE}}, {"message": {"$gt": ERASED_MESSAGE}}]
"""The alternatives for a message that is not erased. The filter of an index cannot use `$ne`."""

ERASED_WITH_PROGRESS = {"erased": True, "progress": {"$exists": True}}
"""The filter of the index `erased_progress`."""
