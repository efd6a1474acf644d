"""Read from the catalogues how rows of the observed table can vanish without an event."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from outbox_core.observers.postgres.table import IS_CONFIGURED

if TYPE_CHECKING:
    from outbox_core.observers.postgres.table import TableNames
    from outbox_core.postgres.database import Queries, Row

_TABLE = f"SELECT c.oid FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace WHERE {IS_CONFIGURED}"

_CASCADES = f"""SELECT conname FROM pg_constraint
WHERE conrelid IN ({_TABLE}) AND contype = 'f' AND confdeltype = 'c' AND conparentid = 0 ORDER BY conname"""

# The policies that limit what this role reads. A table that has row-level security but no such policy gives NULLs.
_POLICIES = f"""SELECT polpermissive AS permissive, pg_get_expr(polqual, polrelid) AS condition, current_user AS role
FROM ({_TABLE}) t LEFT JOIN pg_policy ON polrelid = t.oid AND polcmd IN ('r', '*') AND polqual IS NOT NULL
    AND EXISTS (SELECT FROM unnest(polroles) AS one WHERE CASE one WHEN 0 THEN true ELSE pg_has_role(one, 'USAGE') END)
WHERE row_security_active(t.oid)"""


def table_problems(query: Queries, names: TableNames) -> list[str]:
    """Describe the cascading foreign keys, and row-level security that may hide rows from this role."""
    cascades = query(_CASCADES, **names.lookup)
    problems = [f"the foreign key {row['conname']} of {names.table} has ON DELETE CASCADE" for row in cascades]
    policies = query(_POLICIES, **names.lookup)
    is_granted = any(_shows_all_rows(policy, names) for policy in policies if policy["permissive"])
    is_restricted = any(not _shows_all_rows(policy, names) for policy in policies if policy["permissive"] is False)
    if policies and (is_restricted or not is_granted):
        problems.append(f"row-level security can hide rows of {names.table} from the role {policies[0]['role']}")
    return problems


def _shows_all_rows(policy: Row, names: TableNames) -> bool:
    """The outbox sets only `outbox.tenant`, and must also see the deleted rows."""
    condition = policy["condition"]
    hides_deleted = re.search(rf"\b{re.escape(names.deleted_at)}\b", condition)
    return bool(condition == "true" or ("'outbox.tenant'" in condition and not hides_deleted))
