"""Follow the worker's log, without the lines that Celery and the outbox write about themselves."""

from __future__ import annotations

import contextlib
import re
from typing import TYPE_CHECKING

from outbox_core.common.system import Heartbeat

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

_POLL_S = 0.1
_PREFIX = re.compile(r"\[\d{4}-\d\d-\d\d (?P<time>\d\d:\d\d:\d\d),\d+: (?P<level>[A-Z]+)/[^\]]*\] ?")
_NOISE = re.compile(
    r"Connected to \w+://|mingle: |\S+@\S+ ready\.|Events of group \{task\} |outbox ready: |durable tasks: "
    r"|Task (outbox\.\S+|celery\.backend_cleanup)\[\S+\] (received|succeeded)|worker: Warm shutdown"
    r"|Restoring \d+ unacknowledged|this worker can exit when Redis fails"
    # Celery's warning to the root user, who is the usual one in a container.
    r"|.*SecurityWarning: You're running the worker with superuser|absolutely not recommended!$"
    r"|Please specify a different user using the --uid|User information: uid=|  _warn_or_raise_security_error\("
    r"|  warnings\.warn\(SecurityWarning\("
)


class TaskOutput(Heartbeat):
    """A context manager that passes new lines of the log to `show`, from a thread."""

    def __init__(self, log: Path, show: Callable[[str], None]) -> None:
        self._log = log
        self._show = show
        self._offset = 0
        with contextlib.suppress(OSError):
            self._offset = log.stat().st_size
        super().__init__("task-output")

    def _beat(self) -> None:
        while not self._stop.wait(_POLL_S):
            self._read()
        self._read()

    def _read(self) -> None:
        with contextlib.suppress(OSError), self._log.open("rb") as log:
            if self._log.stat().st_size < self._offset:
                self._offset = 0
            log.seek(self._offset)
            for line in log:
                if not line.endswith(b"\n"):
                    return
                self._offset += len(line)
                if text := self._shown(line.decode("utf-8", "replace").rstrip()):
                    self._show(text)

    def _shown(self, line: str) -> str:
        """Return a line with a shorter prefix, or "" to hide it."""
        prefix = _PREFIX.match(line)
        message = line[prefix.end() :] if prefix else line
        if not message or _NOISE.match(message):
            return ""
        if not prefix:
            return line
        level = "" if prefix["level"] == "INFO" else f"{prefix['level']} "
        return f"{prefix['time']} {level}{message}"
