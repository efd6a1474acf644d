"""Find and load the application's code.

The code is imported in a new process, as the worker imports it: from the current folder first, and in its latest state.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import traceback
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

import outbox_core
from outbox_core.common.handlers import load_bots
from outbox_core.common.redaction import redact
from outbox_core.dev.celery_programs import READY_MADE, HostApp, NoAppError, load_app
from outbox_core.errors import ConfigurationError
from outbox_core.settings import load_settings
from outbox_core.subscriptions.bots import registry

if TYPE_CHECKING:
    from collections.abc import Mapping

_LOADS_WITHIN_S = 120
_APP_FILES = ("tasks/__init__.py", "tasks.py")


class LoadError(ConfigurationError):
    """The application's code does not load. `details` is the part of the traceback that is in that code."""

    def __init__(self, message: str, details: str = "") -> None:
        super().__init__(message)
        self.details = details


def discover_app(environment: Mapping[str, str]) -> HostApp | None:
    """Return the app in the current folder's `tasks` module or Django project, or None. Raises LoadError."""
    here = Path.cwd().resolve()
    if here == Path(outbox_core.__file__).resolve().parents[1]:
        return None  # This `tasks` is the ready-made app.
    file = next((name for name in _APP_FILES if os.access(here / name, os.F_OK)), None)
    if file is None:
        projects = list(here.glob("*/celery.py")) if (here / "manage.py").exists() else []
        return load_code(projects[0].parent.name, environment) if len(projects) == 1 else None
    try:
        return load_code(READY_MADE, environment, optional=True)
    except LoadError as error:
        raise LoadError(str(error).replace(f"--app {READY_MADE}", file, 1), error.details) from None


def load_code(app: str | None, environment: Mapping[str, str], *, optional: bool = False) -> HostApp | None:
    """Check that the bots and the app load, and describe the app. Raises LoadError.

    With `optional`, a module that has no Celery app returns None.
    """
    try:
        done = subprocess.run(
            [sys.executable, "-m", __name__, app or ""],
            env={**os.environ, **environment},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=_LOADS_WITHIN_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise LoadError(f"importing {app or 'the bots'} did not finish within {_LOADS_WITHIN_S} s") from None
    if not done.stdout:
        details = redact(done.stderr.decode("utf-8", "replace")).strip()
        last_line = details.rpartition("\n")[2]
        raise LoadError(f"importing {app or 'the bots'} exited with code {done.returncode}: {last_line}", details)
    found = json.loads(done.stdout)
    if "error" in found and not (optional and found["no_app"]):
        raise LoadError(found["error"], found["details"])
    if "name" not in found:
        return None
    return HostApp(found["name"], tuple(found["queues"]), found["redis_results"], found["no_broker"])


def _describe(app: str) -> Mapping[str, object]:
    try:
        if app:
            return asdict(load_app(app))
        settings = load_settings()
        load_bots(settings.bots)
        registry.check(settings.limits)
    except ConfigurationError as error:
        return {"error": redact(str(error)), "details": _details(error), "no_app": isinstance(error, NoAppError)}
    return {}


def _details(error: BaseException) -> str:
    """Return the traceback of the error's cause, from the first frame in the current folder's own code."""
    if error.__cause__ is None:
        return ""
    cause = traceback.TracebackException.from_exception(error.__cause__)
    while cause.stack and not _is_own(Path(cause.stack[0].filename)):
        del cause.stack[0]
    return redact("".join(cause.format())).rstrip()


def _is_own(file: Path) -> bool:
    return file.is_relative_to(Path.cwd()) and "site-packages" not in file.parts


def _main(app: str) -> None:
    with os.fdopen(os.dup(1), "w") as answer:
        os.dup2(2, 1)  # The application may print while it is imported.
        json.dump(_describe(app), answer)
    os._exit(0)  # Do not wait for threads that it started.


if __name__ == "__main__":
    _main(sys.argv[1])
