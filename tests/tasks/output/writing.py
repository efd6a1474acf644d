"""An app without a server, and helpers that write a run's output by hand."""

import pytest

from outbox_core.engine.store.effects_codec import decode_effect
from outbox_core.tasks.output.buffers import Buffer
from outbox_core.tasks.output.flushing import Flusher
from outbox_core.tasks.output.model import Entry
from tests.tasks.kit_apps import installed_app


def claimed(app, result, tenant="default"):
    """Claim a task as a new run would, and return that run's buffer."""
    effects = app.outbox.store.database["trigger_effects"]
    own = {"_id": f"{tenant}|#task|{result.id}"}
    claims = effects.find_one(own)["claims"] + 1
    effects.update_one(own, {"$set": {"state": "claimed", "claims": claims, "claim_id": str(claims)}})
    return Buffer(decode_effect(effects.find_one(own)), str(claims), app.outbox.runtime.meters)


def write(app, buffer, number, *, waits=True):
    flusher = app.outbox.store.part(Flusher)
    flusher.add(buffer, Entry(str(number).encode(), "", "part", is_first=False))
    if waits:
        flusher.flush(buffer)


@pytest.fixture
def app():
    with installed_app() as app:
        yield app
