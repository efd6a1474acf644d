"""Check for a change that is stored at once although its caller is in a transaction."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.common.check_catalogue import Check
from outbox_core.tasks import framework
from outbox_core.tasks.api import transaction_of

if TYPE_CHECKING:
    from outbox_core.runtime import Runtime


def check_no_transaction(runtime: Runtime, method: str, advice: str = "", *, change: str = "") -> None:
    """Fail a check if a transaction is open. `method` is the name that `allow` exempts.

    `change` says what happens, if that name is not a method of the outbox.
    """
    if transaction_of(None, None) is not None or framework.unjoined_block():
        change = change or f"outbox.{method}() is called"
        detail = f"{change} inside a transaction" + (f" ({advice})" if advice else "")
        runtime.checks.fail(Check.CHANGE_OUTSIDE_TRANSACTION, method, detail)
