"""The sentences that say why a task waits, with what a page needs in order to link to the cause."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, Self

if TYPE_CHECKING:
    from collections.abc import Mapping


class Cause(NamedTuple):
    """A pause, a limit or a task. `page` and `query` say where Flower shows it."""

    noun: str
    page: str
    query: Mapping[str, str]


class Reason(str):  # noqa: SLOT000 - a subclass of str cannot have slots with values
    """A reason for a wait. One that is made from another keeps its `cause`."""

    cause: Cause | None

    def __new__(cls, text: str, cause: Cause | None = None) -> Self:
        """Attach a cause to a text."""
        reason = super().__new__(cls, text)
        reason.cause = cause or getattr(text, "cause", None)
        return reason


class Fault(Reason):
    """A reason for a wait that will not end by itself."""


class Unhindered(Reason):
    """The reason for the wait of a due task that nothing but its turn is known to hold back."""
