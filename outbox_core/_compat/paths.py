"""Keep the import paths that earlier releases documented. New code uses the current paths."""

from __future__ import annotations

import importlib
import importlib.util
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from types import ModuleType

_PREFIX = "outbox_core."
_PACKAGES = ("application", "domain", "effects", "embedded", "integrations")

MOVED = {
    "api": "outbox",
    "application.add_subscription": "events.subscribing",
    "application.ingest_delivery": "sources.ingest",
    "application.run_in_transaction": "events.transaction",
    "application.tenant_stats": "operations.stats",
    "bootstrap": "outbox",
    "bots": "handlers",
    "cli.stack": "dev.stack",
    "cli.stopping": "dev.supervisor",
    "domain.board": "boards.model",
    "domain.consumer": "lifecycle.consumers",
    "domain.errors": "errors",
    "domain.explanation": "operations.explain.model",
    "domain.forge_delivery": "sources.deliveries",
    "domain.identity": "common.ids",
    "domain.lifecycle_event": "lifecycle.events",
    "domain.limits": "common.limits",
    "domain.observer": "lifecycle.observers",
    "domain.subscription": "events.subscriptions",
    "effects.batches": "engine.model.batches",
    "effects.causes": "engine.model.causes",
    "effects.dead_letters": "admin.dead_letters",
    "effects.endpoints": "events.endpoints",
    "effects.model": "engine.model.effect",
    "effects.pauses": "engine.pauses.scopes",
    "effects.pausing": "admin.pausing",
    "effects.quotas": "engine.limits.quotas",
    "effects.remains": "admin.remains",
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
"""Each former module, and the modules that now define its names.

Some were never documented, but define public classes, whose paths are stored when an argument is pickled.
"""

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


class FormerPathImporter(MetaPathFinder, Loader):
    """Creates a former module from the names of the current ones."""

    def find_spec(self, fullname: str, path: object = None, target: object = None) -> ModuleSpec | None:  # noqa: ARG002
        """Return a spec for a former path, and None for any other."""
        if not fullname.startswith(_PREFIX):
            return None
        former = fullname.removeprefix(_PREFIX)
        if former == "embedded.__main__":
            return importlib.util.spec_from_file_location(fullname, Path(__file__).parents[1] / "dev" / "__main__.py")
        if former in MOVED or former in _PACKAGES:
            return ModuleSpec(fullname, self, is_package=former in _PACKAGES)
        return None

    def exec_module(self, module: ModuleType) -> None:
        """Copy the public names into the former module."""
        former = module.__name__.removeprefix(_PREFIX)
        for current in MOVED.get(former, "").split():
            for name, value in vars(importlib.import_module(_PREFIX + current)).items():
                if not name.startswith("_"):
                    setattr(module, name, value)
        for old_name, new_name in RENAMED.get(former, {}).items():
            setattr(module, old_name, getattr(module, new_name))
