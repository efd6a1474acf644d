"""Example projectors. Load them with OUTBOX_BOTS=examples.bots,examples.projectors.

A projector receives each card move on the boards bound to it (`outbox boards bind`) at least once, possibly out of
order. Exceptions have the same meaning as in a bot.
"""

from __future__ import annotations

import os
from functools import lru_cache
from typing import Any

import httpx
from pymongo import MongoClient
from pymongo.errors import DuplicateKeyError

from examples.bots import RETRYABLE, TIMEOUT_S
from outbox_core import DefinitiveError, Projection, projector


@projector("mirror")
def mirror(move: Projection) -> None:
    """Maintain a read model with one document per card. The target is DATABASE.COLLECTION.

    Only an event with a higher sequence number overwrites a document, so duplicate and late moves change nothing.
    """
    database, _, collection = move.target.partition(".")
    if not database or not collection:
        raise DefinitiveError(f"the board is bound to {move.target!r}; bind it to DATABASE.COLLECTION")
    attributes = move.event.attributes
    identity = f"{move.tenant}/{attributes.subject}"
    columns = {
        "tenant": move.tenant,
        "board": move.board,
        "card": attributes.subject,
        "column": attributes.snapshot.state,
    }
    try:
        _client(os.getpid())[database][collection].update_one(
            {"_id": identity, "seq": {"$lt": move.event.seq}},
            {
                "$set": {
                    **columns,
                    "title": move.event.data.get("title", ""),
                    "labels": list(attributes.snapshot.labels),
                    "seq": move.event.seq,
                }
            },
            upsert=True,
        )
    except DuplicateKeyError:
        # The document already reflects this move or a later one.
        return


@projector("post-move")
def post_move(move: Projection) -> None:
    """Post the move to the target URL, with the same Idempotency-Key on every attempt."""
    attributes = move.event.attributes
    response = httpx.post(
        move.target,
        json={
            "board": move.board,
            "card": attributes.subject,
            "from": attributes.snapshot.from_state,
            "to": attributes.snapshot.state,
            "seq": move.event.seq,
            "reason": attributes.reason,
        },
        headers={"Idempotency-Key": move.effect_id},
        timeout=TIMEOUT_S,
    )
    if response.is_client_error and response.status_code not in RETRYABLE:
        raise DefinitiveError(f"{move.target} rejected the request with {response.status_code}")
    response.raise_for_status()


@lru_cache(maxsize=1)
def _client(_pid: int) -> MongoClient[dict[str, Any]]:
    """Return one client per process, because MongoClient is not fork-safe."""
    url = os.environ.get("OUTBOX_MONGO_URL", "mongodb://127.0.0.1:27017/")
    return MongoClient(url, w="majority", timeoutMS=TIMEOUT_S * 1_000)
