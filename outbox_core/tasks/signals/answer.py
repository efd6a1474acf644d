"""The outcome of an `ask`, which a workflow records if it has asked outside its steps; see `sent.py`."""

from __future__ import annotations

from dataclasses import dataclass

_RECORDED_CHARS = 10_000


@dataclass
class Answer:
    """It is filled in after the signal has been sent, as a batch stores its calls after they have been made."""

    signal_id: str
    reply: str = ""
    """The stored text of the reply, if one has come."""
    refusal: Exception | None = None
    """The error with which the `ask` has ended, unless it is transient."""
    has_ended: bool = False

    def as_record(self) -> list[str]:
        """Return the signal's id and the reply. A long reply is left out, and later runs read it again by that id."""
        return [self.signal_id, self.reply if len(self.reply) <= _RECORDED_CHARS else ""]
