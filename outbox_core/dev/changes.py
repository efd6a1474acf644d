"""Watch a folder's Python files for changes."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import TYPE_CHECKING

import watchfiles

from outbox_core.common.system import Heartbeat

if TYPE_CHECKING:
    from collections.abc import Callable

_IGNORED = {"__pycache__", "node_modules", "site-packages"}
_ENVIRONMENT_MARKERS = ("pyvenv.cfg", "conda-meta")
_FIRST_CHECK_MS = 200


class CodeChanges(Heartbeat):
    """A context manager that collects changed Python files in a thread.

    Each source folder is watched separately. A recursive watch would also cover virtual environments and MongoDB's
    files, and can exceed the system's limit on watches.
    """

    def __init__(self, root: Path, data_folder: Path, report: Callable[[str], None]) -> None:
        self._root = root.resolve()
        self._data_folder = data_folder.resolve()
        self._report = report
        self._folders, self._files = self._scan()
        self._taken = self._files
        super().__init__("code-changes")

    def take(self) -> list[Path]:
        """Return the files added, changed or removed since the last call, relative to the root."""
        before, self._taken = self._taken, self._files
        if before is self._taken:
            return []
        return sorted({path.relative_to(self._root) for path, _ in before.items() ^ self._taken.items()})

    def _beat(self) -> None:
        polling = None
        while not self._stop.is_set():
            try:
                self._watch(polling=polling)
            except FileNotFoundError:  # A folder was removed after the scan.
                self._stop.wait(_FIRST_CHECK_MS / 1000)
                self._folders, self._files = self._scan()
            except (OSError, RuntimeError) as error:
                if polling:
                    self._report(f"reloading is off, because the files cannot be watched: {error}")
                    return
                polling = True

    def _watch(self, *, polling: bool | None) -> None:
        """Keep the list of files current. Return when the folders need new watches."""
        watched = self._folders
        batches = watchfiles.watch(
            *watched,
            watch_filter=None,
            recursive=False,
            stop_event=self._stop,
            rust_timeout=_FIRST_CHECK_MS,
            yield_on_timeout=True,
            force_polling=polling,
            ignore_permission_denied=True,
        )
        for number, batch in enumerate(batches):
            paths = {Path(path) for _, path in batch}
            # The first scan finds what changed before the watch began.
            if not number or any(path.suffix == ".py" or path in watched or path.is_dir() for path in paths):
                self._folders, self._files = self._scan()
                if self._folders != watched or not paths.isdisjoint(watched):
                    return

    def _scan(self) -> tuple[set[Path], dict[Path, tuple[int, int]]]:
        """Return the source folders, and each Python file's modification time and size."""
        folders = {self._root}
        files = {}
        for parent, children, names in os.walk(self._root):
            children[:] = [name for name in children if self._is_source_folder(Path(parent, name))]
            folders.add(Path(parent))
            for path in (Path(parent, name) for name in names if name.endswith(".py") and not name.startswith(".")):
                with contextlib.suppress(OSError):
                    status = path.stat()
                    files[path] = (status.st_mtime_ns, status.st_size)
        return folders, files

    def _is_source_folder(self, folder: Path) -> bool:
        if folder.name.startswith(".") or folder.name in _IGNORED or folder == self._data_folder:
            return False
        return not any(os.path.lexists(folder / marker) for marker in _ENVIRONMENT_MARKERS)
