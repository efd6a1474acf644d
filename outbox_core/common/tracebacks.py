"""Describe an exception from the application's point of view: its traceback, and where in its code it was raised."""

from __future__ import annotations

import sysconfig
import traceback
from pathlib import PurePath
from types import TracebackType
from typing import TYPE_CHECKING

from outbox_core.common.ids import encodable
from outbox_core.common.limits import MAX_ERROR_CHARS, MAX_TRACEBACK_CHARS
from outbox_core.common.redaction import redact_text

if TYPE_CHECKING:
    from collections.abc import Sequence
    from types import FrameType

_FRAMES = 30
_MAX_PLACE_CHARS = 200
_RUNNERS = frozenset({"outbox_core", "celery", "billiard", "asyncio", "concurrent", "contextlib", "sentry_sdk"})
"""The packages whose frames only lead to the application's code."""


def stored_traceback(error: BaseException, *, messages: bool = True, hidden: Sequence[str] = ()) -> str:
    """Return the traceback from the application's first frame, without secrets or local variables.

    With `messages=False` it holds only code locations and the exception's class, as an observer's dead letter must.
    """
    if messages:
        summary = traceback.TracebackException.from_exception(error, lookup_lines=False)
        _trim(summary, error)
        parts = list(summary.format())[-MAX_TRACEBACK_CHARS:]  # Each line of a note is a part.
    else:
        frames = traceback.extract_tb(error.__traceback__, limit=-_FRAMES)
        parts = [*(f'  File "{f.filename}", line {f.lineno}, in {f.name}\n' for f in frames), type(error).__name__]
    # Redact before cutting, which could split a secret. Each part is cut so that a long message leaves room for frames.
    redacted = (redact_text(encodable(part), hidden) for part in parts)
    text = "\n".join(part[:MAX_ERROR_CHARS].rstrip("\n") for part in redacted)
    return text if len(text) <= MAX_TRACEBACK_CHARS else "…" + text[1 - MAX_TRACEBACK_CHARS :]


def _trim(summary: traceback.TracebackException, error: BaseException) -> None:
    """Leave out the frames that lead to the application's code, in an exception and in its causes."""
    waiting: list[tuple[traceback.TracebackException | None, BaseException | None]] = [(summary, error)]
    while waiting:
        shown, raised = waiting.pop()
        if shown is None or raised is None:
            continue
        is_own = [_package(frame) not in _RUNNERS for frame, _ in traceback.walk_tb(raised.__traceback__)]
        last = max((index for index, own in enumerate(is_own) if own), default=-1)
        frames = enumerate(zip(shown.stack, is_own, strict=False))
        shown.stack[:] = [frame for index, (frame, own) in frames if own or index > last][-_FRAMES:]
        waiting += [(shown.__cause__, raised.__cause__), (shown.__context__, raised.__context__)]
        waiting += zip(
            shown.exceptions or (), getattr(raised, "exceptions", ()) if shown.exceptions else (), strict=False
        )


def add_outer_frames(error: BaseException, ending: BaseException) -> None:
    """Begin an error's traceback with the application's frames that `ending` has passed through in its place."""
    entries = []
    entry = ending.__traceback__
    while entry is not None:
        entries.append(entry)
        entry = entry.tb_next
    for entry in reversed(entries):
        if _package(entry.tb_frame) not in _RUNNERS:
            error.__traceback__ = TracebackType(error.__traceback__, entry.tb_frame, entry.tb_lasti, entry.tb_lineno)


def place_of(error: BaseException, module: str) -> str:
    """Return the innermost line of the application's code in a traceback, such as `shop/tasks.py:17`, or "".

    That is any code but installed libraries, and also the package of the task's `module`, wherever it is.
    """
    own = module.partition(".")[0]
    paths = sysconfig.get_paths()
    libraries = (paths["stdlib"], paths["purelib"], paths["platlib"], "<")
    for frame, line in reversed(list(traceback.walk_tb(error.__traceback__))):
        file = frame.f_code.co_filename
        is_library = file.startswith(libraries) or "site-packages" in file or "dist-packages" in file
        if _package(frame) not in _RUNNERS and (_package(frame) == own or not is_library):
            folders = str(frame.f_globals.get("__package__") or "").split(".")
            place = "/".join(filter(None, [*folders, PurePath(file).name]))
            return encodable(f"{place}:{line}")[-_MAX_PLACE_CHARS:]
    return ""


def _package(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]
