"""`Batch`, which gives many calls of a task or bot to one run, and `BatchCall`, through which each gets its outcome."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

from outbox_core.common.limits import as_duration
from outbox_core.common.payload import stored_count
from outbox_core.engine.limits.quotas import require_between
from outbox_core.engine.model.states import CRASHED
from outbox_core.errors import ConfigurationError, InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime, timedelta
    from types import TracebackType

    from outbox_core.common.limits import Duration

_MAX_SIZE = 1_000
_MIB = 2**20


@dataclass(frozen=True, slots=True, kw_only=True)
class Batch:
    """Make a task process many calls in one run. The task receives a list of `BatchCall` objects.

    ```python
    @app.task(base=DurableTask, batch=Batch(size=500, wait="2s"))
    def index(calls):
        print("Indexing", [call.args[0] for call in calls])

    index.delay("a.pdf")
    index.delay("b.pdf")
    ```

    A run takes up to `size` calls of one tenant, whose stored arguments take up to `max_bytes`. It starts when it is
    full, or when its oldest call has been due for `wait`. Calls run together only if they agree in the named `headers`;
    by default, in all but those for tracing and ids. Raises ConfigurationError.
    """

    size: int = 100
    wait: Duration = 1
    max_bytes: int = 8 * _MIB
    headers: Sequence[str] | None = None
    wait_for: timedelta = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        try:
            require_between("size", self.size, 1, _MAX_SIZE)
            require_between("max_bytes", self.max_bytes, 1, 64 * _MIB)
            object.__setattr__(self, "wait_for", as_duration(self.wait, "wait"))
        except InvalidInputError as error:
            raise ConfigurationError(f"Batch: {error}") from None
        if self.headers is not None:
            if not isinstance(self.headers, list | tuple) or not all(isinstance(name, str) for name in self.headers):
                raise ConfigurationError(
                    f'Batch: headers: must be a list of names, such as ["schema"], not {self.headers!r:.80}'
                )
            object.__setattr__(self, "headers", tuple(self.headers))

    def choose(self, due: Sequence[Mapping[str, Any]], now: datetime) -> Chosen:
        """Choose the calls of the next batch from a tenant's due calls, which are in claim order.

        A call whose last batch raised an error or crashed has a `batch_limit`, the size of the largest batch in which
        it may run. It is batched only with calls that have the same limit. After a crash, the batch starts at once
        instead of waiting for more calls.
        """
        limit = stored_count(due[0], "batch_limit")
        size = 1 if due[0].get("runs_alone") else min(limit or self.size, self.size)
        alike = [one for one in due[1:] if stored_count(one, "batch_limit") == limit and not one.get("runs_alone")]
        chosen = [due[0]]
        used = stored_count(due[0], "bytes")
        for one in alike[: size - 1]:
            used += stored_count(one, "bytes")
            if used > self.max_bytes:
                break
            chosen.append(one)
        has_crashed = limit and due[0].get("error_class") in (None, "", CRASHED)
        if has_crashed or len(chosen) == size or len(chosen) < len(due):
            return Chosen(chosen, 0.0)
        starts_at = min(one["not_before"] for one in chosen) + self.wait_for
        return Chosen(chosen, max(0.0, (starts_at - now).total_seconds()))


class Chosen(NamedTuple):
    """The calls that were chosen for the next batch."""

    effects: Sequence[Mapping[str, Any]]
    wait_s: float
    """How long the batch still waits for more calls, or 0 if it starts at once."""


class Succeeds(NamedTuple):
    """The mark of a call that succeeds with a result."""

    value: object = None


class Fails(NamedTuple):
    """The mark of a call that fails with an error.

    Several calls may share the error. Its original traceback is kept, because raising it for each would extend it.
    """

    error: BaseException
    traceback: TracebackType | None

    def fresh(self) -> BaseException:
        """Return the error with its original traceback."""
        return self.error.with_traceback(self.traceback)


class Retries(NamedTuple):
    """The mark of a call that is retried with these options."""

    options: Mapping[str, Any]


Mark = Succeeds | Fails | Retries
"""How the task's function has decided that one call of its batch ends."""


@dataclass(eq=False, slots=True, kw_only=True)
class BatchCall:
    """One call in a batch. It succeeds with None when the function returns, unless it was marked.

    A task's call has its `request`, and a bot's call its `run`.
    """

    id: str = ""
    args: Sequence[Any] = ()
    kwargs: Mapping[str, Any] = field(default_factory=dict)
    retries: int = 0
    request: Any = field(default=None, repr=False)
    run: Any = field(default=None, repr=False)
    mark: Mark | None = field(default=None, repr=False)

    def succeed(self, value: object = None) -> None:
        """Give the call a result, even if the function then raises."""
        self._mark(Succeeds(value))

    def fail(self, error: Exception) -> None:
        """End the call as if it had raised this error."""
        if not isinstance(error, Exception):
            raise InvalidInputError(f"fail: takes an exception, such as ValueError(...), not {error!r:.80}")
        self._mark(Fails(error, error.__traceback__))

    def retry(self, **options: Any) -> None:  # noqa: ANN401 - as Task.retry
        """Run the call again in a later batch. For a task, the options are those of `Task.retry`."""
        self._mark(Retries(options))

    def _mark(self, mark: Mark) -> None:
        if self.mark is not None:
            raise InvalidInputError(f"call {self.id} is marked twice; use one of succeed, fail and retry for each call")
        self.mark = mark


def mark_rest(calls: Sequence[BatchCall], mark: Mark, *, is_rolled_back: bool = False) -> None:
    """Give `mark` to the calls that the function has not marked. After a rollback, it also replaces each success."""
    for call in calls:
        if call.mark is None or (is_rolled_back and isinstance(call.mark, Succeeds)):
            call.mark = mark


def size_after_error(size: int, *, is_last: bool) -> int:
    """Return the `batch_limit` for the retry of a call whose batch has raised. The call's last retry runs alone."""
    return 1 if is_last else max(1, size // 2)
