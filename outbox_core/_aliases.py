"""Keep the module paths of release 0.1.0 importable. New code uses the current paths."""

from __future__ import annotations

import importlib
import sys
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from types import ModuleType

# Former package -> current module -> the former modules that it replaces.
_MOVES = {
    "outbox_core": {"lifecycle.consumers": "consumers", "api": "bootstrap"},
    "outbox_core.adapters": {"adapters.listeners": "outlets"},
    "outbox_core.adapters.memory": {
        "adapters.memory.effects.outbox": "effect_outbox",
        "adapters.memory.effects.rows": "effect_rows",
        "adapters.memory.effects.pausing": "effect_holding",
        "adapters.memory.effects.queries": "effect_paging",
        "adapters.memory.effects.dead_letters": "effect_dead",
        "adapters.memory.effects.audit": "effect_proving",
        "adapters.memory.lifecycle.consumers": "consumers",
        "adapters.memory.lifecycle.rows": "consumer_rows",
        "adapters.memory.lifecycle.leasing": "consumer_leasing",
        "adapters.memory.lifecycle.dead_letters": "letters",
        "adapters.memory.lifecycle.documents": "lifecycle_documents",
        "adapters.memory.lifecycle.stream": "lifecycle_stream",
        "adapters.memory.metrics": "figures",
    },
    "outbox_core.adapters.mongo": {
        "adapters.mongo.effects.outbox": "effect_outbox",
        "adapters.mongo.effects.rows": "effect_rows",
        "adapters.mongo.effects.transitions": "edges",
        "adapters.mongo.effects.documents": "effect_documents",
        "adapters.mongo.effects.claiming": "effect_claiming",
        "adapters.mongo.effects.settling": "effect_settling",
        "adapters.mongo.effects.pausing": "effect_holding",
        "adapters.mongo.effects.queries": "effect_reading effect_paging",
        "adapters.mongo.effects.dead_letters": "effect_dead",
        "adapters.mongo.effects.audit": "effect_proving",
        "adapters.mongo.lifecycle.consumers": "consumers",
        "adapters.mongo.lifecycle.rows": "consumer_rows",
        "adapters.mongo.lifecycle.transitions": "consumer_edges",
        "adapters.mongo.lifecycle.leasing": "consumer_leasing",
        "adapters.mongo.lifecycle.due": "consumers_due",
        "adapters.mongo.lifecycle.dead_letters": "letters letters_dead",
        "adapters.mongo.lifecycle.documents": "lifecycle_documents",
        "adapters.mongo.lifecycle.stream": "lifecycle_stream",
        "adapters.mongo.metrics": "figures",
    },
    "outbox_core.application": {
        "retry": "patience",
        "events.append": "new_event append_events append_in_session",
        "events.transaction": "run_in_transaction run_patiently run_once",
        "subscriptions": "add_subscription enable_subscription",
        "drain.tenant": "drain_tenant",
        "drain.planning": "decide_batch judge_event surroundings",
        "execution.slice": "run_slice",
        "execution.context": "known",
        "execution.effect": "execute_effect consume_labels promote_card unknown_alarm",
        "execution.handlers": "launch_bot project_move running bot_words contention",
        "worker.ticks": "offer_drains offer_slices repair_undrained",
        "lifecycle.poll": "observe_lifecycle replay_letters",
        "lifecycle.delivery": "consumer_turn",
        "lifecycle.heartbeat": "lease_heart",
        "lifecycle.reconcile": "reconcile_consumer",
        "lifecycle.ticks": "offer_polls prune_lifecycle",
        "boards.structure": "create_board bind_board rename_column remove_column change_column enter_column",
        "boards.cards": "create_card move_card label_card archive_card restore_card delete_card",
        "boards.changes": "change_card record_lifecycle",
        "pausing.operations": "pause_work resume_work",
        "pausing.release": "release_paused",
        "dead_letters.queries": "list_dead_letters show_dead_letter",
        "dead_letters.resolve": "settle_dead_letters rematch_event",
        "audit.tenant": "audit_tenant",
        "audit.repair": "repair_tenant",
        "audit.log": "judge_page",
        "audit.effects": "seek_rows",
        "inspection.explain": "explain explain_card explain_effect",
        "inspection.event": "explain_event",
        "inspection.subscription": "explain_subscription",
        "inspection.context": "known_then",
        "inspection.listing": "list_effects",
        "inspection.stats": "tenant_stats",
        "sources.ingest": "ingest_delivery",
    },
    "outbox_core.domain": {
        "drain.matching": "owed rule_index",
        "boards.validation": "board_input",
        "inspection.verdicts": "verdicts",
        "inspection.history": "row_story",
        "domain.throttle": "rarely",
        "domain.redaction": "secrecy",
    },
    "outbox_core.ports": {"ports.metrics": "figures"},
}

ALIASES = {
    f"{package}.{former}": f"outbox_core.{current}"
    for package, moves in _MOVES.items()
    for current, formers in moves.items()
    for former in formers.split()
}


class AliasImporter(MetaPathFinder, Loader):
    """Resolves a former module path to the current module object."""

    def find_spec(self, fullname: str, path: object = None, target: object = None) -> ModuleSpec | None:  # noqa: ARG002
        """Return a spec for a former path, and None for any other."""
        removed_package = fullname == "outbox_core.application"
        return (
            ModuleSpec(fullname, self, is_package=removed_package) if removed_package or fullname in ALIASES else None
        )

    def exec_module(self, module: ModuleType) -> None:
        """Replace the placeholder module with the current one."""
        if current := ALIASES.get(module.__name__):
            sys.modules[module.__name__] = importlib.import_module(current)
