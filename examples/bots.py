"""Example bots. Load them with OUTBOX_BOTS=examples.bots.

A bot receives the run and the subscription's `vars`, and its return value is stored with the run. RetryLater retries
without counting an attempt, DefinitiveError dead-letters the effect, and other exceptions retry up to the attempt
limit.
"""

from __future__ import annotations

import hashlib
import re
from datetime import timedelta
from functools import lru_cache
from typing import TYPE_CHECKING, Any

import httpx

from outbox_core import CardNotFoundError, DefinitiveError, Outbox, RetryLater, Run, bot

if TYPE_CHECKING:
    from collections.abc import Mapping

TIMEOUT_S = 10

# Request Timeout, Too Early, Too Many Requests.
RETRYABLE = {408, 425, 429}


@bot("print-it")
def print_it(run: Run, **variables: object) -> None:
    """Print the event to the worker's log."""
    attributes = run.event.attributes
    words = " ".join(f"{name}={value}" for name, value in variables.items())
    print(f"{run.tenant} #{run.event.seq}: {attributes.type} {attributes.action} {attributes.subject} {words}".rstrip())


@bot("file-it", transactional=True)
def file_it(run: Run, folder: str = "inbox") -> dict[str, Any]:
    """Record the event in a collection exactly once: the writes commit in the transaction that completes the effect."""
    if run.transaction is None:
        raise DefinitiveError("file-it was not started as a transactional bot")
    attributes = run.event.attributes
    files = run.transaction.database["example_files"]
    counters = run.transaction.database["example_folders"]
    session = run.transaction.session
    files.insert_one(
        {
            "tenant_id": run.tenant,
            "folder": folder,
            "effect_id": run.effect_id,
            "event_id": run.event.event_id,
            "what": f"{attributes.type}.{attributes.action}",
            "subject": attributes.subject,
        },
        session=session,
    )
    counters.update_one(
        {"_id": f"{run.tenant}/{folder}"},
        {"$inc": {"files": 1}, "$setOnInsert": {"tenant_id": run.tenant}},
        upsert=True,
        session=session,
    )
    return {"folder": folder}


@bot("call-back", time_limit=timedelta(seconds=30))
def call_back(run: Run, url: str) -> dict[str, Any]:
    """Post the event to a URL at least once, always with the same Idempotency-Key."""
    attributes = run.event.attributes
    response = httpx.post(
        url,
        json={
            "event_id": run.event.event_id,
            "type": attributes.type,
            "action": attributes.action,
            "subject": attributes.subject,
            "data": dict(run.event.data),
        },
        headers={"Idempotency-Key": run.effect_id},
        timeout=TIMEOUT_S,
    )
    if response.is_client_error and response.status_code not in RETRYABLE:
        raise DefinitiveError(f"{url} rejected the request with {response.status_code}")
    response.raise_for_status()
    return {"status": response.status_code, "attempt": run.attempt}


@bot("wait-for-target")
def wait_for_target(run: Run, url: str, every_seconds: float = 30) -> dict[str, Any]:
    """Post to a URL once it is up. Waiting does not count as an attempt."""
    try:
        httpx.get(url, timeout=TIMEOUT_S).raise_for_status()
    except httpx.HTTPError as error:
        raise RetryLater(timedelta(seconds=every_seconds), f"{url} is down: {error}") from error
    httpx.post(url, headers={"Idempotency-Key": run.effect_id}, timeout=TIMEOUT_S).raise_for_status()
    return {"told": url}


@bot("label-by-title")
def label_by_title(run: Run, words: Mapping[str, str]) -> dict[str, Any]:
    """Label the card from its title. `words` maps words to labels.

    Idempotent, because the id of the label event is derived from the effect id. That event has a run_id, so it launches
    no bot, including this one.
    """
    title = str(run.event.data.get("title", "")).casefold()
    found = set(re.findall(r"\w+", title))
    labels = sorted({label for word, label in words.items() if word.casefold() in found})
    if not labels:
        return {"labels": []}
    try:
        outbox().boards(run.tenant).label_card(
            run.event.attributes.subject,
            add=labels,
            author="label-by-title",
            run_id=run.effect_id,
            event_id=hashlib.sha256(run.effect_id.encode()).hexdigest(),
        )
    except CardNotFoundError:
        return {"labels": [], "gone": True}
    return {"labels": labels}


@lru_cache(maxsize=1)
def outbox() -> Outbox:
    """Return this process's outbox. It connects on first use and reconnects after a fork."""
    return Outbox.from_settings()
