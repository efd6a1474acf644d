"""An embedded PostgreSQL server that accepts every local connection."""

from __future__ import annotations

import os
import pwd
import shutil
import signal
import subprocess
import sys
from typing import TYPE_CHECKING

from outbox_core.embedded.errors import EmbeddedServerError
from outbox_core.embedded.programs import find_postgres
from outbox_core.embedded.server import HOST, START_WITHIN, EmbeddedServer

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from outbox_core.embedded.supervisor import Process, Supervisor

_AS_USER = (
    "import os, sys; _, uid, gid, *argv = sys.argv; os.chdir('/'); "
    "os.setgroups([]); os.setgid(int(gid)); os.setuid(int(uid)); os.execv(argv[0], argv)"
)


class EmbeddedPostgres(EmbeddedServer):
    """A PostgreSQL server in a folder.

    PostgreSQL refuses to run as root, so root runs it as `nobody`, who must be able to reach the folder.
    """

    name = "postgres"

    def __init__(
        self, folder: Path, *, extra_parameters: Mapping[str, str] | None = None, supervisor: Supervisor | None = None
    ) -> None:
        super().__init__(folder, supervisor)
        self._parameters = {"listen_addresses": HOST, "unix_socket_directories": "", **(extra_parameters or {})}
        self._data = self.folder / "data"

    @property
    def url(self) -> str:
        """The superuser's connection string."""
        return f"postgresql://postgres@{HOST}:{self.port}/postgres"

    def stop(self) -> None:
        """Shut down cleanly, without waiting for clients to disconnect."""
        if self._process is not None:
            self._process.signal(signal.SIGINT)
        super().stop()

    def _prepare(self) -> list[str]:
        programs, as_user, owner = find_postgres().parent, [], (-1, -1)
        if os.geteuid() == 0:
            owner = pwd.getpwnam("nobody")[2:4]
            as_user = [sys.executable, "-I", "-c", _AS_USER, *map(str, owner)]
            self.folder.chmod(self.folder.stat().st_mode | 0o011)
        if not self._data.exists():
            # Rename it when complete, so that an interrupted initdb is repeated.
            new = self.folder / "new"
            shutil.rmtree(new, ignore_errors=True)
            new.mkdir()
            os.chown(new, *owner)
            options = ("--username=postgres", "--auth=trust", "--encoding=UTF8", "--no-locale", "--no-sync")
            result = subprocess.run(
                [*as_user, programs / "initdb", *options, new], capture_output=True, text=True, check=False
            )
            if result.returncode:
                raise EmbeddedServerError(f"initdb failed: {' '.join(result.stderr.split())[-300:]}")
            new.rename(self._data)
        settings = [f"--{name}={value}" for name, value in self._parameters.items()]
        return [*as_user, str(programs / "postgres"), "-D", str(self._data), *settings]

    def _port_arguments(self, port: int) -> list[str]:
        return ["-p", str(port)]

    def _await_ready(self, process: Process) -> None:
        def is_ready() -> bool:
            try:
                words = (self._data / "postmaster.pid").read_text("utf-8").split()
            except FileNotFoundError:
                return False
            return words[:1] == [str(process.pid)] and words[-1] == "ready"

        process.await_ready(is_ready, START_WITHIN)
