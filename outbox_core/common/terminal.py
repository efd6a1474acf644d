"""Messages and exit codes for a person at a terminal, from a command or a worker that cannot start."""

from __future__ import annotations

import getpass
import re
from enum import IntEnum

from outbox_core.common.redaction import redact
from outbox_core.errors import AccessDeniedError, ConfigurationError, InvalidInputError, OutboxError, TransientError

# Control characters, except newline and tab, and those that reorder text.
_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u061c\u200e\u200f\u202a-\u202e\u2066-\u2069\ud800-\udfff]")


def printable(text: str) -> str:
    """Replace characters that a terminal would interpret, or that cannot be encoded, by their JSON escapes."""
    return _CONTROL.sub(lambda found: f"\\u{ord(found[0]):04x}", text)


def say(text: str) -> None:
    """Print plain text on stderr."""
    import click  # noqa: PLC0415 - a sender needs only `printable`

    click.echo(printable(text), err=True)


class Exit(IntEnum):
    """Process exit codes."""

    OK = 0
    REFUSED = 1
    BAD_INPUT = 2
    UNREACHABLE = 3


def exit_code(error: OutboxError) -> Exit:
    """Return the exit code for an error."""
    if isinstance(error, ConfigurationError | InvalidInputError | AccessDeniedError):
        return Exit.BAD_INPUT
    if isinstance(error, TransientError):
        return Exit.UNREACHABLE
    return Exit.REFUSED


def report_error(error: OutboxError) -> Exit:
    """Print an error as one line on stderr and return its exit code."""
    say("outbox: " + " ".join(redact(str(error)).split()))
    return exit_code(error)


def login() -> str:
    """Return the login name, or "" if it is unknown, in which case --by is required."""
    try:
        return getpass.getuser()
    except (KeyError, OSError, ImportError):
        return ""
