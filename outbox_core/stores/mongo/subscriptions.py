"""A tenant's subscriptions, stored in trigger_subscriptions."""

from __future__ import annotations

from datetime import datetime
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from bson.raw_bson import RawBSONDocument
from pydantic import Field

from outbox_core.common.ids import join_key, require_own
from outbox_core.common.limits import as_duration
from outbox_core.effects.pauses import BOT_MARKS
from outbox_core.errors import InvalidInputError, SubscriptionNotFoundError
from outbox_core.events.model import Horizon
from outbox_core.events.subscriptions import DIRECT, EDITABLE, Match, Subscription, name_of_set, require_readable
from outbox_core.stores.codec.base import StoredDocument, Text, document_id, why_invalid
from outbox_core.stores.mongo.documents import decode, decode_leniently, raw
from outbox_core.stores.mongo.errors import DUPLICATE_KEY, translated

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from pymongo.client_session import ClientSession
    from pymongo.database import Database

    from outbox_core.effects.pauses import Scope
    from outbox_core.stores.mongo.pauses import MongoPauses
    from outbox_core.stores.mongo.rule_sets import RuleSets

_READ_AT_ONCE = 2_000
_MOST_KNOWN = 4_096
_LONGEST_KNOWN = 4_096
"""Decode cache limits: number of subscriptions, and bytes per subscription. About 6 MB at typical sizes."""


class StoredMatch(StoredDocument):
    """`match` of a subscription."""

    sources: list[str] = []
    types: list[str] = []
    actions: list[str] = []
    repos: list[str] = []
    authors: list[str] = []
    subject_states: list[str] = []
    labels: list[str] = []


class SubscriptionDocument(StoredDocument):
    """A subscription in trigger_subscriptions; `from_seq` and `holes` are its horizon."""

    tenant_id: str
    sub_id: str
    bot_id: str
    match: StoredMatch = StoredMatch()
    repo: Text = ""
    mode: Text = DIRECT
    consume_labels: list[str] = Field(default_factory=list)
    vars: dict[str, Any] = {}
    args_var: Text = ""
    enabled: bool = True
    origin: Text = ""
    created_by: Text = ""
    from_seq: int = Field(default=0, ge=0)
    holes: list[list[int]] = []
    created_at: datetime | None = None
    delay: float = 0
    paused: bool = False
    paused_at: datetime | None = None
    bot_paused_at: datetime | None = None
    everywhere_paused_at: datetime | None = None

    @property
    def is_paused(self) -> bool:
        """Return whether any pause applies. Recorded versions use `paused`; current ones have a marker per scope."""
        return self.paused or any((self.paused_at, self.bot_paused_at, self.everywhere_paused_at))


class MongoSubscriptions:
    """Implements ports.subscriptions.Subscriptions."""

    def __init__(self, database: Database[dict[str, Any]], tenant_id: str, kept: RuleSets, pauses: MongoPauses) -> None:
        self._tenant = tenant_id
        self._pauses = pauses
        self._rules = database["trigger_subscriptions"]
        self._kept = kept

    def add(self, subscription: Subscription) -> bool:
        require_own(self._tenant, subscription.tenant_id, "a subscription")
        rejection = self._pauses.insert(subscription, _to_document(subscription))
        if rejection is not None and rejection.code != DUPLICATE_KEY:
            raise InvalidInputError(f"subscription {subscription.sub_id} cannot be stored: {rejection.reason}")
        # An earlier attempt may have crashed before setting the markers.
        self._pauses.mark(subscription)
        return rejection is None

    def enabled(self, unreadable: Callable[[str], object] | None = None) -> Sequence[Subscription]:
        return [rule for rule in self._read({"enabled": {"$ne": False}}, unreadable) if rule.enabled]

    def all(self, unreadable: Callable[[str], object] | None = None) -> Sequence[Subscription]:
        return self._read({}, unreadable)

    def _read(self, query: dict[str, Any], unreadable: Callable[[str], object] | None) -> Sequence[Subscription]:
        rules = []
        for document in self._find(query):
            rule = decode_subscription(document)
            if isinstance(rule, Subscription):
                rules.append(rule)
            elif unreadable is not None:
                unreadable(rule)
        return rules

    def get(self, sub_ids: Iterable[str]) -> Mapping[str, Subscription | str]:
        found = self._find({"sub_id": {"$in": list(sub_ids)}})
        return {str(decode_leniently(document).get("sub_id")): _to_subscription(document) for document in found}

    def update(self, sub_id: str, change: Callable[[Subscription], Subscription]) -> Subscription:
        query = {"tenant_id": self._tenant, "sub_id": sub_id}

        def write(session: ClientSession | None) -> Subscription:
            found = raw(self._rules).find_one(query, session=session)
            rule = change(require_readable(None if found is None else _to_subscription(found), self._tenant, sub_id))
            document = _to_document(rule)
            update = {"$set": {name: document[name] for name in EDITABLE}, "$unset": dict.fromkeys(BOT_MARKS, "")}
            self._rules.update_one(query, update, session=session)
            return rule

        self._pauses.rewrite(write)
        return require_readable(self.get([sub_id]).get(sub_id), self._tenant, sub_id)

    def set_enabled(self, sub_id: str, *, enabled: bool, horizon: Horizon | None = None) -> bool:
        changed = {"enabled": enabled, **(_horizon_document(horizon) if horizon is not None else {})}
        query = {"tenant_id": self._tenant, "sub_id": sub_id}
        # A subscription without the field is enabled.
        other: Any = False if enabled else {"$ne": False}
        with translated():
            written = self._rules.update_one({**query, "enabled": other}, {"$set": changed})
            if written.matched_count:
                return True
            if self._rules.find_one(query, {"_id": 1}) is None:
                raise SubscriptionNotFoundError(f"tenant {self._tenant} has no subscription {sub_id!r}")
        return False

    def remember(self, rules: Sequence[Subscription]) -> str:
        name = name_of_set(rules)
        if name:
            self._kept.keep(self._tenant, name, {rule.version: (rule.sub_id, rule) for rule in rules}, _to_document)
        return name

    def remembered(self, name: str) -> Sequence[Subscription] | None:
        found = self._kept.read(self._tenant, name) if name else {}
        if found is None:
            return None
        rules = [_to_subscription(document) for document in found.values()]
        return sorted((rule for rule in rules if isinstance(rule, Subscription)), key=lambda rule: rule.sub_id)

    def versions(self, sub_id: str) -> Sequence[Subscription]:
        kept = [_to_subscription(document) for document in self._kept.versions(self._tenant, sub_id)]
        return [rule for rule in kept if isinstance(rule, Subscription)]

    def pauses(self) -> frozenset[Scope]:
        return self._pauses.of_rules(self._tenant)

    def remove(self, sub_id: str) -> bool:
        with translated():
            return self._rules.delete_one({"tenant_id": self._tenant, "sub_id": sub_id}).deleted_count == 1

    def _find(self, query: dict[str, Any]) -> list[RawBSONDocument]:
        with translated():
            return list(
                raw(self._rules).find({"tenant_id": self._tenant, **query}).sort("sub_id", 1).batch_size(_READ_AT_ONCE)
            )


def _to_document(rule: Subscription) -> dict[str, Any]:
    match = rule.match
    return {
        "_id": join_key(rule.tenant_id, rule.sub_id),
        "tenant_id": rule.tenant_id,
        "sub_id": rule.sub_id,
        "bot_id": rule.bot_id,
        "match": {name: list(getattr(match, name)) for name in StoredMatch.model_fields},
        "repo": rule.repo,
        "mode": rule.mode,
        "consume_labels": list(rule.consume_labels),
        "vars": dict(rule.vars),
        "args_var": rule.args_var,
        "delay": rule.delay.total_seconds(),
        "enabled": rule.enabled,
        "origin": rule.origin,
        "created_by": rule.created_by,
        **_horizon_document(rule.horizon),
        "created_at": rule.created_at,
        **({"paused": True} if rule.paused else {}),
    }


def _horizon_document(horizon: Horizon) -> dict[str, Any]:
    return {"from_seq": horizon.highest, "holes": [list(hole) for hole in horizon.holes]}


def decode_subscription(document: RawBSONDocument) -> Subscription | str:
    """Return the subscription, which may be shared with other callers, or why it cannot be read."""
    return _known(document.raw) if len(document.raw) <= _LONGEST_KNOWN else _to_subscription(document)


@lru_cache(maxsize=_MOST_KNOWN)
def _known(stored: bytes) -> Subscription | str:
    """Decode a subscription with caching. The drain reads all subscriptions for each batch, and few change.

    The cache key is the whole document, so the result is never stale.
    """
    return _to_subscription(RawBSONDocument(stored))


def _to_subscription(document: RawBSONDocument) -> Subscription | str:
    """Return the subscription, or why it cannot be read."""
    try:
        stored = SubscriptionDocument.model_validate(decode(document))
        match = {name: tuple(values) for name, values in stored.match.model_dump().items()}
        return Subscription(
            tenant_id=stored.tenant_id,
            sub_id=stored.sub_id,
            bot_id=stored.bot_id,
            match=Match(**match),
            repo=stored.repo,
            mode=stored.mode,
            consume_labels=tuple(stored.consume_labels),
            vars=stored.vars,
            args_var=stored.args_var,
            enabled=stored.enabled,
            origin=stored.origin,
            created_by=stored.created_by,
            horizon=Horizon(stored.from_seq, tuple((first, last) for first, last in stored.holes)),
            created_at=stored.created_at,
            paused=stored.is_paused,
            delay=as_duration(stored.delay, "delay"),
        )
    except ValueError as error:
        return f"{document_id(decode_leniently(document))}: {why_invalid(error)}"
    except InvalidInputError as error:
        return f"{document_id(decode_leniently(document))}: {error}"
