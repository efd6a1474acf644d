"""The receipts that one run has used, so that it does not take the receipt of one write for that of another."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import dataclass, field
from secrets import randbits
from typing import TYPE_CHECKING, Any

from outbox_core.common.check_catalogue import Check
from outbox_core.engine.model.causes import current_work
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.current import current_attempt
from outbox_core.tasks.sql.fingerprints import Fingerprint
from outbox_core.tasks.sql.receipts import HASH_BITS

if TYPE_CHECKING:
    from collections.abc import Iterator

    from outbox_core.common.checks import Checks
    from outbox_core.tasks.sql.receipts import Receipt, Written

_ATTRIBUTE = "_outbox_uses"


@dataclass
class Uses:
    """The state of one run. It is kept on the run's claimed effect, or on the request of an eager call."""

    calls: dict[str, tuple[Fingerprint, ...]] = field(default_factory=dict)
    """The call that each receipt stands for by its key, as it was before and after `run_once`."""
    run_mark: int = field(default_factory=lambda: randbits(HASH_BITS))
    """The mark that this run leaves on each receipt that it uses."""
    task_arguments: int | None = None
    """The hash of the task's arguments, once it has been computed."""
    refusal: InvalidInputError | None = None
    """The first refusal. It fails the run even if the run catches it."""

    def __reduce__(self) -> tuple[Any, ...]:
        """Leave the state behind if the effect is sent to another process."""
        return Uses, ()


def uses_of(run: object) -> Uses:
    """Return the state of a run."""
    uses: Uses = vars(run).setdefault(_ATTRIBUTE, Uses())
    return uses


def refusal_of(run: object) -> InvalidInputError | None:
    """Return the error with which a `run_once` of this run was refused."""
    uses = vars(run).get(_ATTRIBUTE)
    return None if uses is None else uses.refusal


def fail_run(refusal: InvalidInputError) -> None:
    """Make the running task or bot fail with a refusal, even if it catches that.

    A batch of several calls is left alone, because most of them may be correct.
    """
    jobs = current_work.get().jobs
    if len(jobs) == 1:
        uses = uses_of(jobs[0].effect)
        uses.refusal = uses.refusal or refusal
    if attempt := current_attempt.get():
        attempt.stop_steps(refusal)


def raise_refusal(run: object) -> None:
    """Fail the run if a `run_once` was refused. After a retry, the skipped write could get the receipt."""
    if refusal := refusal_of(run):
        raise refusal


@contextmanager
def failing_if_refused(run: object) -> Iterator[None]:
    """Call a task's or a bot's function in the block, which raises a refusal that the function has caught."""
    try:
        yield
    except Exception:
        raise_refusal(run)
        raise
    raise_refusal(run)


def forget_uses(run: object) -> None:
    """Begin a new run of the same effect."""
    vars(run).pop(_ATTRIBUTE, None)


@dataclass
class Use:
    """One call of `run_once`. `call` holds its function and its arguments."""

    receipt: Receipt
    uses: Uses
    checks: Checks
    task_name: str
    task_id: str
    call: object

    def __post_init__(self) -> None:
        self._before = Fingerprint(self.call)

    def accept(self, written: Written) -> None:
        """Note which call the receipt stands for. Raises InvalidInputError if it is that of another one."""
        key = self.receipt.key
        if written.is_new:
            self.uses.calls[key] = self._fingerprints()
            return
        try:
            self._check_task_arguments(written)
            self._check_call(self.uses.calls.get(key) or self.uses.calls.setdefault(key, self._fingerprints()))
            if written.is_repeated:
                detail = f"task {self.task_name}: run_once {self.receipt.name!r} is called twice in one run"
                self.checks.fail(Check.RUN_ONCE_REPEATED, self.task_name, detail, example=self.task_id)
        except InvalidInputError as error:
            self._keep(error)
            raise
        if not written.is_repeated and written.own_arguments not in {None, self.receipt.own_arguments}:
            detail = f"task {self.task_name} called run_once {self.receipt.name!r} with new arguments"
            detail += ", and got the result that was stored for the old ones"
            self.checks.report(Check.RESULT_OF_OTHER_ARGUMENTS, self.task_name, detail, example=self.task_id)

    def _fingerprints(self) -> tuple[Fingerprint, ...]:
        """A repeated transaction may pass an ORM's object that the function, or the session's flush, has changed."""
        after = Fingerprint(self.call)
        return (self._before, after) if after.has_records else (self._before,)

    def _check_call(self, earlier: tuple[Fingerprint, ...]) -> None:
        if not any(map(self._before.matches, earlier)):
            name = self.receipt.name
            example = f"{name}:{{item.id}}"
            raise InvalidInputError(
                f"task {self.task_name}: run_once {name!r}: this run has used the name for another function or other "
                f"arguments, so this write would be skipped; give each write its own name, as in f{example!r}"
            )

    def _check_task_arguments(self, written: Written) -> None:
        hashes = {written.task_arguments, self.receipt.task_arguments}
        if None not in hashes and len(hashes) > 1:
            detail = f"task {self.task_name}: run_once {self.receipt.name!r} has already run"
            detail += ", when the task or step had different arguments"
            self.checks.fail(Check.RECEIPT_ARGUMENTS_CHANGED, self.task_name, detail, example=self.task_id)

    def _keep(self, error: InvalidInputError) -> None:
        self.uses.refusal = self.uses.refusal or error
        if attempt := current_attempt.get():
            attempt.stop_steps(error)
