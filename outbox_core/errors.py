"""Exceptions, classified by whether a retry can help.

An error is definitive only if the store's response or the caller's input proves it. Unknown errors are transient.
"""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable


class OutboxError(Exception):
    """Base class for this package's errors. The message is one human-readable line."""


class TransientError(OutboxError):
    """The store gave no response or an ambiguous one. The same call may succeed later."""


class UnreachableError(TransientError):
    """No database server could be reached."""


class NoDefaultServerError(UnreachableError):
    """OUTBOX_MONGO_URL is not set, and nothing listens at the default address."""


class AccessDeniedError(TransientError):
    """The store refused the credentials or a privilege. Stored work waits until an operator corrects them."""


class ContentionError(TransientError):
    """The transaction conflicted with another and was aborted. It can be retried immediately."""


class WriteConflictError(ContentionError):
    """Another transaction has written a document that this write needs, and may still hold it."""


class TooLargeForCacheError(TransientError):
    """The write does not fit in MongoDB's cache. Its parts may, if they are written separately."""


class UnclearCommitError(TransientError):
    """The response to a commit was lost, so the transaction may or may not have committed."""


class ClaimLostError(OutboxError):
    """The transaction was aborted because its claim no longer holds the effect."""


class DefinitiveError(OutboxError):
    """Retrying will not help. If a bot raises this, it fails without further attempts."""


class ConfigurationError(DefinitiveError):
    """A setting or combination of settings is invalid."""


class InvalidInputError(DefinitiveError):
    """The input is invalid; nothing was written."""


class StrictModeError(InvalidInputError):
    """A check has refused the code. The message ends with the entry of `allow` that exempts it."""

    key = ""
    """That entry of `allow`."""


class OutboxWarning(UserWarning):
    """A check has failed that is only reported."""


class EventTooLargeError(InvalidInputError):
    """An event is larger than a limit; nothing was written."""


class CardNotFoundError(DefinitiveError):
    """The card does not exist, or is deleted."""


class RowNotFoundError(DefinitiveError):
    """The tenant has no row with this id in the application's table."""


class BoardNotFoundError(DefinitiveError):
    """The board or column does not exist."""


class SubscriptionNotFoundError(DefinitiveError):
    """The tenant has no such subscription."""


class EventNotFoundError(DefinitiveError):
    """The tenant's log has no such event id or sequence number."""


class EffectNotFoundError(DefinitiveError):
    """The tenant has no call or other stored work with this id."""


class ScheduleNotFoundError(DefinitiveError):
    """No task has a schedule with this name."""


class LimitNotFoundError(DefinitiveError):
    """No limit or durable task with this name is known."""


class ConsumerNotFoundError(DefinitiveError):
    """The consumer is not registered for the tenant."""


class ConsumerRetiredError(DefinitiveError):
    """The consumer is retired. If it is registered again, it reconciles first."""


class LetterNotFoundError(DefinitiveError):
    """The consumer has no such dead letter."""


class ObserverActedError(DefinitiveError):
    """An observer tried to delete, restore, audit or notify. Only the writer of a change may do so."""


class UnreadableEventError(OutboxError):
    """A stored event cannot be passed to an observer. This counts as an ordinary failed attempt."""


class LeaseLostError(OutboxError):
    """The transaction was aborted because another process took the consumer's lease or moved its cursor."""


class UnstorableRowError(DefinitiveError):
    """An effect cannot be encoded in the store's format."""


class RowsRefusedError(DefinitiveError):
    """The store permanently rejected some effects.

    `reasons` maps rejected effect ids to the store's reason. `inserted` holds the ids that were newly stored.
    """

    def __init__(self, reasons: dict[str, str], inserted: frozenset[str] = frozenset()) -> None:
        super().__init__(f"{len(reasons)} effects were rejected: {next(iter(reasons.values()), '')}")
        self.reasons = reasons
        self.inserted = inserted


class EventConflictError(OutboxError):
    """An insert conflicted on a sequence number or event id. Any enclosing transaction is aborted.

    `duplicates` holds the event ids already in the log, and `taken` the sequence numbers already in use.
    """

    def __init__(self, *, duplicates: Iterable[str] = (), taken: Iterable[int] = ()) -> None:
        self.duplicates = frozenset(duplicates)
        self.taken = frozenset(taken)
        super().__init__(f"{len(self.duplicates)} event ids exist, {len(self.taken)} sequence numbers are taken")


class StepTimeoutError(OutboxError):
    """No signal arrived before the timeout of `self.step.wait_for`."""


class CallEndedError(InvalidInputError):
    """The call has ended, was cancelled or has closed its inbox."""

    was_delivered = False
    """Whether it had accepted the signal of `ask`."""


class InboxFullError(InvalidInputError):
    """The call has 100,000 unread signals, or 256 MiB of them."""


class NoReplyYetError(OutboxError):
    """No reply came before the timeout of `ask`. Ask again with its `signal_id`."""

    task_id = ""
    """The call that has the signal, if any."""
    signal_id = ""


class AskRefusedError(OutboxError):
    """The workflow has answered with `self.step.reply(signal, error=...)`. The message is that text."""


class InvariantError(OutboxError):
    """An internal invariant was violated."""


class BotOverstayedError(BaseException):
    """Raised inside a bot that exceeds its time limit. The attempt counts as failed.

    It derives from BaseException so that `except Exception` does not catch it. A bot must let it propagate.
    """

    def __init__(self, limit: timedelta) -> None:
        super().__init__(f"timed out after {limit.total_seconds():g}s")
        self.limit = limit


class RunCancelledError(BaseException):
    """Ends a run that has stopped because it was terminated or lost its claim. No handler of the task sees it."""


class RetryLaterExceededError(DefinitiveError):
    """A task has been postponed for longer than RETRY_LATER_MAX."""


class RetryLater(Exception):  # noqa: N818 - a request, not an error
    """Raise this in a task to run it again after `delay`, a timedelta or seconds, without using a retry.

    ```python
    @durable_task
    def read_export(path):
        if not Path(path).exists():
            raise RetryLater(60)
        return Path(path).read_text()
    ```

    The task fails with RetryLaterExceededError if it keeps raising this for OUTBOX_RETRY_LATER_MAX (24 hours by
    default) without finishing a step. A bot can raise it too, for the same length of time.
    """

    def __init__(self, delay: timedelta | float, reason: str = "") -> None:
        if not isinstance(delay, timedelta):
            delay = timedelta(seconds=delay)
        if delay.total_seconds() < 0:
            raise ValueError("RetryLater: delay must not be negative")
        super().__init__(reason or f"asked to be retried in {delay.total_seconds():g}s")
        self.delay = delay


def is_outage(error: Exception) -> bool:
    """Return whether the database is unreachable, denies access or cannot confirm a commit, whatever was written."""
    return isinstance(error, UnreachableError | AccessDeniedError | UnclearCommitError)
