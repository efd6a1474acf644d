"""Respond to a check that has failed, according to its catalogue entry and the app's `allow` and `strict`."""

from __future__ import annotations

import inspect
import logging
import warnings
from contextvars import ContextVar
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, NamedTuple

from outbox_core.common.check_catalogue import Check, Response
from outbox_core.errors import ConfigurationError, OutboxWarning, StrictModeError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

_LIBRARIES = frozenset({"outbox_core", "celery", "kombu", "pymongo", "vine", "contextlib", "functools", "asyncio"})
_IDS = frozenset(check.id for check in Check)
_DELETED_IDS = frozenset(
    {
        "call-overtaken",
        "call-while-suspending",
        "missed-scheduled-event",
        "model-with-aliases",
        "unique-call-not-merged",
        "unsupported-worker",
        "worker-needs-upgrade",
    }
)
"""The checks that have been removed. `allow` still accepts their ids."""
_WARNINGS = frozenset({Response.RAISES_IF_STRICT, Response.REPORTED})

is_too_late: ContextVar[bool] = ContextVar("outbox_too_late", default=False)
"""Whether the calls being made were accepted earlier, as the next tasks of a chain were. Their checks only report."""


@dataclass(frozen=True, slots=True)
class Finding:
    """A failed check. `subject` is the name that `allow` exempts, and `example` the id of a call or an event."""

    check: Check
    subject: str
    detail: str
    example: str = ""
    is_hold: bool = False
    """Whether the example is a call that the check holds until its code changes."""

    @property
    def key(self) -> str:
        """The entry of `allow` that exempts it."""
        return f"{self.check.id}:{self.subject}" if self.subject else self.check.id

    @property
    def problem(self) -> str:
        """What was found, and what will happen."""
        return f"{self.detail}. {self.check.consequence}"

    def __str__(self) -> str:
        return f"{self.problem} {self.check.fix} [{self.key}]"


def subjects_of(check: Check, keys: Iterable[str]) -> set[str]:
    """Return the subjects that have failed a check. `keys` are values of `Finding.key`, for any checks."""
    parts = (key.partition(":") for key in keys)
    return {subject for check_id, _, subject in parts if check_id == check.id}


class _Place(NamedTuple):
    filename: str
    line: int
    module: str


class Checks:
    """The response of one app to failed checks."""

    def __init__(self) -> None:
        self.is_strict = False
        self.on_failure: Callable[[Finding], None] = lambda _: None
        """Set in a worker, to count each failure."""
        self.fail_run: Callable[[StrictModeError], None] = lambda _: None
        """Set for a Celery app. It makes the running task fail with a refusal, even if the task catches that."""
        self.standing: dict[Finding, None] = {}
        """The findings about definitions, which hold for as long as the process runs."""
        self._allowed: set[str] = set()
        self._warned: dict[Any, Any] = {}

    def configure(self, *, strict: bool, allow: str | Iterable[str]) -> None:
        """Add the arguments of `install`. Raises ConfigurationError."""
        entries = list(allow) if isinstance(allow, list | tuple | set | frozenset) else [allow]
        self._allowed.update([_valid_entry(entry) for entry in entries])
        self.is_strict |= strict

    def allows(self, check: Check, subject: str = "") -> bool:
        """Return whether the app has exempted a check, everywhere or for this subject."""
        return check.id in self._allowed or f"{check.id}:{subject}" in self._allowed

    def refuses(self, check: Check, subject: str = "") -> bool:
        """Return whether a failure of the check is an error, and not only a warning."""
        return (self.is_strict or check.response not in _WARNINGS) and not self.allows(check, subject)

    def fail(self, check: Check, subject: str, detail: str, *, example: str = "") -> None:
        """Raise StrictModeError if the app `refuses` the check, and otherwise warn at the application's running line.

        `detail` says what was found, and must hold no id or other value that differs for each call.
        """
        if is_too_late.get():
            self.report(check, subject, detail, example=example)
        elif not self.allows(check, subject):
            finding = Finding(check, subject, detail, example)
            self.on_failure(finding)
            self._raise_if_refused(finding)
            self._warn(finding, _calling_place())

    def fail_definition(self, check: Check, subject: str, detail: str, function: object = None) -> None:
        """Like `fail`, for a finding that is kept in `standing`. The warning points to `function`."""
        if self.allows(check, subject):
            return
        finding = Finding(check, subject, detail)
        self._raise_if_refused(finding)
        if finding not in self.standing:
            self.standing[finding] = None
            self._warn(finding, _place_of(function) or _calling_place())

    def report(
        self,
        check: Check,
        subject: str,
        detail: str,
        *,
        example: str = "",
        is_hold: bool = False,
        function: object = None,
    ) -> None:
        """Like `fail`, where raising would prevent nothing or would stop other work. It never raises.

        The warning points to `function`, if one is given.
        """
        if self.allows(check, subject):
            return
        finding = Finding(check, subject, detail, example, is_hold)
        self.on_failure(finding)
        try:
            self._warn(finding, _place_of(function) or _calling_place())
        except OutboxWarning:  # A filter has turned it into an error.
            logging.getLogger("outbox.run").warning("%s", finding)

    def forget(self, check: Check, subject: str) -> None:
        """Drop the findings of a check that a definition no longer fails."""
        self.standing = {one: None for one in self.standing if (one.check, one.subject) != (check, subject)}

    def _raise_if_refused(self, finding: Finding) -> None:
        if self.refuses(finding.check, finding.subject):
            detail = f"{finding.detail} (id {finding.example})" if finding.example else finding.detail
            error = StrictModeError(str(replace(finding, detail=detail)))
            error.key = finding.key
            raise error

    def _warn(self, finding: Finding, place: _Place) -> None:
        registry = self._warned.setdefault(place.filename, {})
        warnings.warn_explicit(str(finding), OutboxWarning, place.filename, place.line, place.module, registry)


_WITHOUT_INSTALL = Checks()


def checks_of(app: object) -> Checks:
    """Return the checks of a Celery app. Without `install`, they have their default responses."""
    installation = getattr(app, "outbox_installation", None)
    return _WITHOUT_INSTALL if installation is None else installation.tasks.checks


def _valid_entry(entry: object) -> str:
    if not isinstance(entry, str):
        raise ConfigurationError(f'allow takes ids of checks, such as ["reused-id:shop.charge"], not {entry!r:.80}')
    check_id, colon, subject = entry.partition(":")
    if check_id not in _IDS | _DELETED_IDS:
        from difflib import get_close_matches  # noqa: PLC0415 - only an error needs it

        near = get_close_matches(check_id, _IDS, 1)
        advice = f"did you mean {near[0]!r}?" if near else "see docs/reference/checks.md"
        raise ConfigurationError(f"allow: there is no check {check_id!r:.80}; {advice}")
    if colon and (not subject or subject != subject.strip() or "*" in subject):
        raise ConfigurationError(f"allow: {entry!r:.120} must have one exact name after the colon, or no colon")
    return entry


def _place_of(function: object) -> _Place | None:
    original = inspect.unwrap(function) if callable(function) else None
    code = getattr(original, "__code__", None)
    return code and _Place(code.co_filename, code.co_firstlineno, getattr(original, "__module__", ""))


def _calling_place() -> _Place:
    frame: Any = inspect.currentframe()
    while frame.f_back and frame.f_globals.get("__name__", "").partition(".")[0] in _LIBRARIES:
        frame = frame.f_back
    return _Place(frame.f_code.co_filename, frame.f_lineno, frame.f_globals.get("__name__", ""))
