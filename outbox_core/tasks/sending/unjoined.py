"""Check for a change that is stored at once although its caller is in a transaction."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.common.check_catalogue import Check
from outbox_core.tasks.current import current_attempt
from outbox_core.tasks.sending.joining import is_in_transaction

if TYPE_CHECKING:
    from outbox_core.tasks.runtime import TaskRuntime


def check_no_transaction(runtime: TaskRuntime, method: str, advice: str = "", *, change: str = "") -> None:
    """Fail a check if a transaction is open. `method` is the name that `allow` exempts.

    `change` says what happens, if that name is not a method of the outbox.
    """
    if is_in_transaction():
        change = change or f"outbox.{method}() is called"
        detail = f"{change} inside a transaction" + (f" ({advice})" if advice else "")
        if attempt := current_attempt.get():
            detail = f"task {attempt.task.name}: {detail}"
        runtime.checks.fail(Check.CHANGE_OUTSIDE_TRANSACTION, method, detail)
