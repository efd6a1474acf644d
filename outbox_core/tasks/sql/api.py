"""`Outbox.run_once`."""

from __future__ import annotations

import inspect
import json
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any

from outbox_core.errors import ConfigurationError
from outbox_core.tasks.api import TaskMethods
from outbox_core.tasks.sending.joining import transaction_of
from outbox_core.tasks.sending.outgoing import writing_once
from outbox_core.tasks.sql.once import encode_result, require_session, use_for

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.tasks.sql.receipts import Receipts


class OnceMethods(TaskMethods):
    """Writes to PostgreSQL once for each task."""

    def run_once(
        self, name: str, function: Callable[..., object], /, *args: Any, session: object = None, **kwargs: Any
    ) -> Any:
        """Call a function in the current PostgreSQL transaction, unless this task has committed it under `name`.

        Returns its result in JSON types, which is the same in every run. If it raises, its writes are undone. Raises
        InvalidInputError outside a task or a PostgreSQL transaction, if the result cannot be stored, or if the run has
        used the name for another write.
        """
        within = require_session(transaction_of(session, self), is_async=False)
        use = use_for(self, name, within, function, args, kwargs)

        def write() -> str:
            with writing_once(name), nullcontext() if session is None else self.using(within):
                result = function(*args, **kwargs)
            return encode_result(name, result, self.runtime.limits.max_event_bytes)

        written = self._require_receipts().run(within, use.receipt, write)
        use.accept(written)
        return json.loads(written.result)

    async def arun_once(
        self, name: str, function: Callable[..., object], /, *args: Any, session: object = None, **kwargs: Any
    ) -> Any:
        """Like `run_once`, for an asynchronous session. The function may be a coroutine function.

        No other coroutine may use the transaction meanwhile. With `gather`, open a connection in each.
        """
        within = require_session(transaction_of(session, self), is_async=True)
        use = use_for(self, name, within, function, args, kwargs)

        async def write() -> str:
            with writing_once(name):
                async with self.using(within):
                    result = function(*args, **kwargs)
                    if inspect.isawaitable(result):
                        result = await result
            return encode_result(name, result, self.runtime.limits.max_event_bytes)

        written = await self._require_receipts().arun(within, use.receipt, write)
        use.accept(written)
        return json.loads(written.result)

    def _require_receipts(self) -> Receipts:
        if (receipts := self._receipts) is None:
            raise ConfigurationError("run_once needs PostgreSQL: set OUTBOX_POSTGRES_URL")
        return receipts
