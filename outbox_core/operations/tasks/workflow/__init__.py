"""Show the chain, group, chord or calling task that an id belongs to, and where it is stuck."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.operations.tasks.workflow.graph import build_graph
from outbox_core.operations.tasks.workflow.model import Node, WorkflowView
from outbox_core.operations.tasks.workflow.outline import outline
from outbox_core.operations.tasks.workflow.reading import read_workflow
from outbox_core.operations.tasks.workflow.showing import show

if TYPE_CHECKING:
    from outbox_core.store import Store

__all__ = ["Node", "WorkflowView", "view_workflow"]


def view_workflow(store: Store, any_id: str, tenant_id: str | None) -> WorkflowView | None:
    """Return the workflow that an id belongs to, or None if it is in none."""
    records = read_workflow(store.workflows, any_id, tenant_id)
    if records is None:
        return None
    now = store.maintenance.now()
    items = outline(build_graph(records, now), records)
    return show(items, records, now) if len(items) > 1 else None
