"""A tenant's in-memory subscriptions."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING

from outbox_core.common.ids import join_key, require_own
from outbox_core.common.limits import as_duration
from outbox_core.effects.pauses import BOT_MARKS
from outbox_core.errors import InvalidInputError, SubscriptionNotFoundError
from outbox_core.events.model import Horizon
from outbox_core.events.subscriptions import DIRECT, EDITABLE, Match, Subscription, name_of_set, require_readable
from outbox_core.stores.memory.documents import Fields, document_id, storable_document
from outbox_core.stores.memory.pauses import mark_rule, pauses_of_rules

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from outbox_core.effects.pauses import Scope
    from outbox_core.stores.memory.database import Document, MemoryDatabase

_SUBSCRIPTIONS, _SETS, _VERSIONS = "trigger_subscriptions", "rule_sets", "rule_versions"
PAUSED_BY = ("paused", "paused_at", "bot_paused_at", "everywhere_paused_at")
"""Pause markers. Recorded versions of a subscription use `paused`; current subscriptions use the others."""


class MemorySubscriptions:
    """Implements ports.subscriptions.Subscriptions."""

    def __init__(self, database: MemoryDatabase, tenant_id: str) -> None:
        self._database = database
        self._tenant_id = tenant_id

    def add(self, subscription: Subscription) -> bool:
        require_own(self._tenant_id, subscription.tenant_id, "a subscription")
        with self._database.lock:
            try:
                document = storable_document({"_id": self._key(subscription.sub_id), **_document(subscription)})
            except ValueError as error:
                raise InvalidInputError(f"subscription {subscription.sub_id} cannot be stored: {error}") from error
            fresh = self._database.insert(_SUBSCRIPTIONS, document) is None
            mark_rule(self._database, subscription)
            return fresh

    def enabled(self, unreadable: Callable[[str], object] | None = None) -> Sequence[Subscription]:
        return [rule for rule in self.all(unreadable) if rule.enabled]

    def all(self, unreadable: Callable[[str], object] | None = None) -> Sequence[Subscription]:
        rules = []
        for rule in map(_rule, self._own()):
            if isinstance(rule, Subscription):
                rules.append(rule)
            elif unreadable is not None:
                unreadable(rule)
        return rules

    def get(self, sub_ids: Iterable[str]) -> Mapping[str, Subscription | str]:
        with self._database.lock:
            found = {sub_id: self._database.get(_SUBSCRIPTIONS, self._key(sub_id)) for sub_id in sub_ids}
        return {sub_id: _rule(document) for sub_id, document in found.items() if document is not None}

    def update(self, sub_id: str, change: Callable[[Subscription], Subscription]) -> Subscription:
        with self._database.lock:
            rule = change(require_readable(self.get([sub_id]).get(sub_id), self._tenant_id, sub_id))
            stored, document = self._database.get(_SUBSCRIPTIONS, self._key(sub_id)) or {}, _document(rule)
            kept = {name: value for name, value in stored.items() if name not in BOT_MARKS}
            self._database.put(_SUBSCRIPTIONS, storable_document(kept | {name: document[name] for name in EDITABLE}))
            mark_rule(self._database, rule)
            return require_readable(self.get([sub_id]).get(sub_id), self._tenant_id, sub_id)

    def set_enabled(self, sub_id: str, *, enabled: bool, horizon: Horizon | None = None) -> bool:
        with self._database.lock:
            document = self._database.get(_SUBSCRIPTIONS, self._key(sub_id))
            if document is None:
                raise SubscriptionNotFoundError(f"subscription {sub_id} of {self._tenant_id} does not exist")
            if document.get("enabled", True) is enabled:
                return False
            moved = {} if horizon is None else _horizon_document(horizon)
            self._database.put(_SUBSCRIPTIONS, {**document, "enabled": enabled, **moved})
            return True

    def remember(self, rules: Sequence[Subscription]) -> str:
        name = name_of_set(rules)
        with self._database.lock:
            if not name or self._database.get(_SETS, self._key(name)) is not None:
                return name
            for rule in rules:
                kept = {"_id": self._key(rule.version), "tenant_id": self._tenant_id, "sub_id": rule.sub_id}
                self._database.insert(_VERSIONS, storable_document({**kept, "rule": _document(rule)}))
            versions = [rule.version for rule in rules]
            self._database.insert(_SETS, {"_id": self._key(name), "tenant_id": self._tenant_id, "versions": versions})
        return name

    def remembered(self, name: str) -> Sequence[Subscription] | None:
        if not name:
            return []
        with self._database.lock:
            kept = self._database.get(_SETS, self._key(name))
            if kept is None:
                return None
            kept_rules = [self._database.get(_VERSIONS, self._key(version)) for version in kept["versions"]]
        rules = [_rule(document["rule"]) for document in kept_rules if document is not None]
        return sorted((rule for rule in rules if isinstance(rule, Subscription)), key=lambda rule: rule.sub_id)

    def versions(self, sub_id: str) -> Sequence[Subscription]:
        with self._database.lock:
            kept = [
                _rule(document["rule"])
                for document in self._database.documents(_VERSIONS).values()
                if (document["tenant_id"], document["sub_id"]) == (self._tenant_id, sub_id)
            ]
        return [rule for rule in kept if isinstance(rule, Subscription)]

    def pauses(self) -> frozenset[Scope]:
        return pauses_of_rules(self._database, self._tenant_id)

    def remove(self, sub_id: str) -> bool:
        with self._database.lock:
            return self._database.delete(_SUBSCRIPTIONS, self._key(sub_id))

    def _own(self) -> Sequence[Document]:
        with self._database.lock:
            own = [d for d in self._database.documents(_SUBSCRIPTIONS).values() if d["tenant_id"] == self._tenant_id]
        return sorted(own, key=lambda document: str(document.get("sub_id")))

    def _key(self, sub_id: str) -> str:
        return join_key(self._tenant_id, sub_id)


def _document(rule: Subscription) -> Document:
    fields = {name: value for name, value in asdict(rule).items() if name not in {"horizon", "paused", "version"}}
    fields["delay"] = rule.delay.total_seconds()
    return {**fields, **_horizon_document(rule.horizon), **({"paused": True} if rule.paused else {})}


def _horizon_document(horizon: Horizon) -> Document:
    return {"from_seq": horizon.highest, "holes": [list(hole) for hole in horizon.holes]}


def _rule(document: Document) -> Subscription | str:
    """Return the subscription, or why it cannot be read."""
    try:
        fields = Fields(document)
        match = fields.nested("match")
        return Subscription(
            tenant_id=fields.text("tenant_id", None),
            sub_id=fields.text("sub_id", None),
            bot_id=fields.text("bot_id", None),
            match=Match(**{name: match.texts(name) for name in Match.__slots__}),
            repo=fields.text("repo"),
            mode=fields.text("mode", DIRECT),
            consume_labels=fields.texts("consume_labels"),
            vars=storable_document(fields.mapping("vars")),  # Copied, because a bot may mutate it.
            args_var=fields.text("args_var"),
            enabled=fields.flag("enabled", default=True),
            origin=fields.text("origin"),
            created_by=fields.text("created_by"),
            horizon=Horizon(fields.count("from_seq"), tuple(map(_hole, fields.sequence("holes")))),
            created_at=fields.instant_or_none("created_at"),
            paused=any(document.get(name) is not None for name in PAUSED_BY),
            delay=as_duration(document.get("delay", 0), "delay"),
        )
    except (ValueError, TypeError, InvalidInputError) as error:
        return f"{document_id(document)}: {error}"[:300]


def _hole(stored: object) -> tuple[int, int]:
    """Decode a gap's range. Validated here, because an invalid range would otherwise fail an event during matching."""
    if not isinstance(stored, list) or [type(number) for number in stored] != [int, int]:
        raise ValueError("holes: expected two integers")
    return stored[0], stored[1]
