"""Build a subscription from command-line options or a JSON file."""

from __future__ import annotations

import json
import sys
from codecs import BOM_UTF8
from collections import Counter
from typing import TYPE_CHECKING, Annotated, Any

import click
from pydantic import BaseModel, ConfigDict, Field, StrictBool, StrictStr, ValidationError

from outbox_core.domain.durations import as_duration
from outbox_core.domain.errors import InvalidInputError
from outbox_core.domain.subscription import DIRECT, Match, Subscription
from outbox_core.subscriptions import require_storable

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from pathlib import Path

MAX_FILE_BYTES = 1024 * 1024

_Terms = Annotated[tuple[StrictStr, ...], Field(max_length=1_000)]


class _Input(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True)


class _MatchInput(_Input):
    sources: _Terms = ()
    types: _Terms = ()
    actions: _Terms = ()
    repos: _Terms = ()
    authors: _Terms = ()
    subject_states: _Terms = ()
    labels: _Terms = ()


class _SubscriptionInput(_Input):
    id: StrictStr
    bot: StrictStr
    repo: StrictStr = ""
    match: _MatchInput = _MatchInput()
    vars: dict[str, Any] = {}
    args_var: StrictStr = ""
    mode: StrictStr = DIRECT
    consume_labels: _Terms = ()
    delay: Any = 0
    enabled: StrictBool = True
    origin: StrictStr = "cli"
    created_by: StrictStr = ""


def from_options(tenant: str, given: Mapping[str, Any]) -> Subscription:
    """Build a subscription from the options of `add`, keyed by parameter name.

    Raises InvalidInputError, or UsageError if ID or --bot is missing.
    """
    if given["sub_id"] is None or given["bot_id"] is None:
        raise click.UsageError("give ID and --bot, or --file")
    match = {name: tuple(given[name]) for name in _MatchInput.model_fields}
    return _subscription(
        tenant,
        _SubscriptionInput(
            id=given["sub_id"],
            bot=given["bot_id"],
            match=_MatchInput(**match),
            vars=parse_vars(given["pairs"]),
            consume_labels=given["consume_labels"],
            enabled=not given["disabled"],
            **{name: given[name] for name in ("repo", "args_var", "mode", "delay", "origin", "created_by")},
        ),
    )


def from_file(tenant: str, file: Path) -> Subscription:
    """Read a subscription from a JSON file (`-` for stdin). Raises InvalidInputError."""
    try:
        with sys.stdin.buffer if str(file) == "-" else file.open("rb") as stream:
            text = stream.read(MAX_FILE_BYTES + 1).removeprefix(BOM_UTF8)
    except OSError as error:
        raise InvalidInputError(f"{file} cannot be read: {error.strerror}") from error
    if len(text) > MAX_FILE_BYTES:
        raise InvalidInputError(f"{file} is larger than {MAX_FILE_BYTES:,} bytes, the limit for a subscription file")
    try:
        given = _SubscriptionInput.model_validate_json(text)
        json.loads(text, object_pairs_hook=_unique_dict)
    except ValidationError as error:
        first = error.errors(include_url=False, include_input=False, include_context=False)[0]
        location = ".".join(str(part) for part in first["loc"])
        raise InvalidInputError(f"{file}: {location + ': ' if location else ''}{first['msg']}") from None
    return _subscription(tenant, given)


def parse_vars(pairs: Iterable[str]) -> dict[str, Any]:
    """Parse the values of --var."""
    return _unique_dict([_pair(text) for text in pairs])


def _subscription(tenant: str, given: _SubscriptionInput) -> Subscription:
    subscription = Subscription(
        tenant_id=tenant,
        sub_id=given.id,
        bot_id=given.bot,
        match=Match(**given.match.model_dump()),
        repo=given.repo,
        mode=given.mode,
        consume_labels=given.consume_labels,
        vars=given.vars,
        args_var=given.args_var,
        delay=as_duration(given.delay, "delay"),
        enabled=given.enabled,
        origin=given.origin,
        created_by=given.created_by,
    )
    # Validate before connecting to the store.
    require_storable(subscription)
    return subscription


def _unique_dict(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Reject duplicate names, because the last value would silently win."""
    duplicates = [name for name, count in Counter(name for name, _ in pairs).items() if count > 1]
    if duplicates:
        raise InvalidInputError(f"{', '.join(duplicates)}: given more than once")
    return dict(pairs)


def _pair(text: str) -> tuple[str, Any]:
    """Parse NAME=VALUE. The value is decoded as JSON if possible, otherwise kept as a string."""
    name, separator, value = text.partition("=")
    if not separator:
        raise InvalidInputError(f"--var {text!r}: use NAME=VALUE")
    try:
        return name, json.loads(value)
    except ValueError:
        return name, value
