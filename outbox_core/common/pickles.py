"""Find the classes that stored data names by their former modules, as a pickled argument or a step's value does."""

from __future__ import annotations

import importlib
import sys
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import fields
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from types import ModuleType

_Class = TypeVar("_Class", bound=type)
_PREFIX = "outbox_core."
_PACKAGES = (
    "admin",
    "application",
    "domain",
    "effects",
    "embedded",
    "integrations",
    "lifecycle",
    "stores",
    "stores.codec",
    "stores.mongo",
    "tasks.steps",
)

STORED_AS = {
    "admin.dead_letters": "engine.model.dead_letters",
    "admin.pausing": "subscriptions.pausing",
    "admin.remains": "engine.model.remains",
    "admin.write_refusals": "operations.health.write_refusals",
    "events.bots": "subscriptions.bots",
    "events.drain": "subscriptions.drain",
    "events.endpoints": "subscriptions.endpoints",
    "events.search": "operations.events.store.model",
    "lifecycle.api": "observers.api",
    "lifecycle.consumers": "observers.consumers",
    "lifecycle.delivery": "observers.delivery",
    "lifecycle.events": "observers.events",
    "lifecycle.observers": "observers.observers",
    "tasks.steps.delivering": "tasks.signals.delivering",
    "tasks.steps.received": "tasks.signals.model",
    "telemetry.meters": "engine.telemetry.meters",
    "telemetry.task_runs": "engine.telemetry.task_runs",
}
"""The modules of release 0.9.0 that have moved with classes that users can store, each with its present name.

Steps, errors and receipts still name the former module, so that both releases understand each other's.
"""

MOVED = {
    **STORED_AS,
    "api": "outbox",
    "application.add_subscription": "subscriptions.subscribing",
    "application.ingest_delivery": "sources.ingest",
    "application.run_in_transaction": "events.transaction",
    "application.tenant_stats": "operations.stats",
    "bootstrap": "outbox",
    "bots": "subscriptions.bots boards.projectors observers.observers",
    "cli.stack": "dev.stack",
    "cli.stopping": "dev.supervisor",
    "domain.board": "boards.model",
    "domain.consumer": "observers.consumers",
    "domain.errors": "errors",
    "domain.explanation": "operations.explain.model",
    "domain.forge_delivery": "sources.deliveries",
    "domain.identity": "common.ids",
    "domain.lifecycle_event": "observers.events",
    "domain.limits": "common.limits",
    "domain.observer": "observers.observers",
    "domain.subscription": "events.subscriptions",
    "effects.batches": "engine.model.batches",
    "effects.causes": "engine.model.causes",
    "effects.dead_letters": "engine.model.dead_letters",
    "effects.endpoints": "subscriptions.endpoints",
    "effects.model": "engine.model.effect",
    "effects.pauses": "engine.pauses.scopes",
    "effects.pausing": "subscriptions.pausing",
    "effects.quotas": "engine.limits.quotas",
    "effects.remains": "engine.model.remains",
    "effects.settling": "engine.settle.writer",
    "effects.states": "engine.model.states",
    "embedded": "dev",
    "embedded.postgres": "dev.servers",
    "embedded.programs": "dev.programs",
    "integrations.celery": "tasks.task worker.celery.install",
    "sources.github_lines": "sources.files",
    "sources.lines": "sources.files",
    "stores.codec.effects": "engine.store.effects_codec",
    "stores.mongo.errors": "engine.mongo.errors",
    "worker.slice": "engine.run.slice",
}
"""Each former module, and the modules that now define its names. A pickle has the module of each class in it."""

RENAMED: dict[str, dict[str, str]] = {
    "application.run_in_transaction": {"run_once": "write_with_event"},
    "domain.explanation": {
        "Asked": "OperatorAction",
        "Drained": "DrainBatch",
        "EventTold": "EventSummary",
        "LeftRow": "AbsentEffect",
        "Ran": "RunSummary",
        "Reason": "MismatchReason",
        "RowStory": "EffectSummary",
        "RuleVerdict": "SubscriptionMatch",
        "Stands": "DrainStatus",
        "Try": "AttemptSummary",
        "Verdict": "MatchOutcome",
    },
}
"""The former and current names of a former module's classes and functions."""

_STORED_NAMES = {_PREFIX + present: _PREFIX + former for former, present in STORED_AS.items()}
_STORED_NAMES[f"{_PREFIX}observers.cards"] = f"{_PREFIX}boards.model"  # That module still imports both classes.

_ALWAYS_SERVED = {*STORED_AS, *(former.rpartition(".")[0] for former in STORED_AS)}
"""Celery decodes the message of an ordinary task itself, and discards it if that fails."""

_is_decoding = ContextVar("outbox_is_decoding", default=False)


def stored_module(cls: type) -> str:
    """Return the name under which a class's module is stored."""
    return _STORED_NAMES.get(cls.__module__, cls.__module__)


def present_module(stored: str) -> str:
    """Return the present name of a module in STORED_AS, or else the argument."""
    present = STORED_AS.get(stored.removeprefix(_PREFIX)) if stored.startswith(_PREFIX) else None
    return _PREFIX + present if present else stored


@contextmanager
def former_modules() -> Iterator[None]:
    """Let the block import the modules in MOVED. Unlike an `Unpickler`, this also serves custom serializers."""
    token = _is_decoding.set(True)
    try:
        yield
    finally:
        _is_decoding.reset(token)


class _FormerModules(MetaPathFinder, Loader):
    """Creates a former module from the public names of the current ones."""

    def find_spec(self, fullname: str, path: object = None, target: object = None) -> ModuleSpec | None:  # noqa: ARG002
        former = fullname.removeprefix(_PREFIX)
        is_served = _is_decoding.get() or former in _ALWAYS_SERVED
        if is_served and former != fullname and (former in MOVED or former in _PACKAGES):
            return ModuleSpec(fullname, self, is_package=former in _PACKAGES)
        return None

    def exec_module(self, module: ModuleType) -> None:
        former = module.__name__.removeprefix(_PREFIX)
        for current in MOVED.get(former, "").split():
            for name, value in vars(importlib.import_module(_PREFIX + current)).items():
                if not name.startswith("_"):
                    setattr(module, name, value)
        for old_name, new_name in RENAMED.get(former, {}).items():
            setattr(module, old_name, getattr(module, new_name))


sys.meta_path.insert(0, _FormerModules())


def with_newer_fields(cls: _Class) -> _Class:
    """Give the last fields of a frozen dataclass with slots their defaults if a pickle lacks them.

    Such a class is pickled by position, so a new field must also be its last.
    """
    setattr(cls, "__setstate__", _set_state)  # noqa: B010
    return cls


def _set_state(instance: Any, state: Sequence[object]) -> None:  # noqa: ANN401
    for index, field in enumerate(fields(instance)):
        object.__setattr__(instance, field.name, state[index] if index < len(state) else field.default)
