"""Why MongoDB answers reads but takes no writes. Workers then cannot report, so they look as if they had stopped."""

from __future__ import annotations

from typing import NamedTuple


class WriteRefusal(NamedTuple):
    """A cause and its remedy."""

    cause: str
    fix: str
    is_for_this_user: bool = False
    """Whether only this process's user is refused. That is intended for a monitor, and workers may have another."""

    @property
    def text(self) -> str:
        """The clause that says what is wrong."""
        return f"MongoDB refuses writes, so workers can neither run calls nor report: {self.cause}"

    @property
    def advice(self) -> str:
        """The clauses that say what is wrong, and what to do."""
        if self.is_for_this_user:
            return f"{self.cause}, so if workers have the same one, {self.fix}"
        return f"{self.text}; {self.fix}"

    @property
    def notice(self) -> str:
        """The advice as a sentence."""
        return f"{self.advice[0].upper()}{self.advice[1:]}."
