"""Define a value of the result backend. The engine stores some itself, such as the receipts of merged calls."""

from __future__ import annotations

from typing import NamedTuple


class StoredValue(NamedTuple):
    """A value of the result backend. If it is a durable task's progress, `run` names the tenant and the claim."""

    text: str
    run: str
