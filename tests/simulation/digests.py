"""Show which simulated tests send other commands than at another commit: `make compare-histories BASE=commit`.

As a pytest plug-in, this writes a hash of each test's history to the file in OUTBOX_TEST_DIGESTS. The hash covers the
time, collection, filter, update and options of each command, and each effect's states.
"""

import hashlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from outbox_core.local.memory.collection import Collection, Cursor
from tests.simulation.workers.server import Server

FILES = (
    "announcements",
    "backfill",
    "claim_path",
    "deploys",
    "fleet_cost",
    "limits",
    "round_trips",
    "services",
    "unwritten_outcomes",
    "workers",
)
STAGES = ("quick", "simulation")
_OUTPUT = "OUTBOX_TEST_DIGESTS"
_COMMANDS = (
    "aggregate",
    "bulk_write",
    "delete_many",
    "find",
    "find_one_and_update",
    "insert_many",
    "insert_one",
    "replace_one",
    "update_many",
    "update_one",
)
_UNSTABLE = re.compile(
    r"""
      gen\d+@[\w.-]+                        # The sender's name has its process id.
    | [\da-f]{8}-[\da-f]{4}-3[\da-f-]{21}   # So has the UUID of version 3 in `reply_to`.
    | \d{4}-\d\d-\d\dT[\d:.]+               # Celery takes a result's time from the real clock.
    | celery\.\w+                           # Celery registers its own tasks in any order.
    | ObjectId\('\w+'\)                     # A check of writes stores a new one.
    | Traceback\ \(most\ recent[^']*         # A traceback has paths and line numbers.
    """,
    re.VERBOSE,
)
"""The parts of a command that differ between two runs, or when code moves."""


@pytest.fixture(autouse=True)
def _write_digest(request, monkeypatch):
    servers = []
    digest = hashlib.sha256()
    initialize = Server.__init__
    monkeypatch.setattr(Server, "__init__", lambda server, *args: servers.append(server) or initialize(server, *args))
    for name in _COMMANDS:
        monkeypatch.setattr(Collection, name, _hashing(digest, getattr(Collection, name)))
    monkeypatch.setattr(Cursor, "_with", _hashing(digest, Cursor._with))
    yield
    if servers:
        digest.update(repr(list(map(_history, servers))).encode())
        with Path(os.environ[_OUTPUT]).open("a") as output:
            output.write(f"{digest.hexdigest()} {request.node.nodeid}\n")


def _hashing(digest, method):
    """Return a method that adds its arguments to the digest, and then calls the original."""

    def hashed(target, *args, **options):
        shown_options = {**options, "session": options.get("session") is not None}
        command = (method.__name__, getattr(target, "name", ""), args, shown_options)
        digest.update(_UNSTABLE.sub("", repr(command)).encode())
        return method(target, *args, **options)

    return hashed


def _history(server):
    return server.commands, [(row["_id"], row["state"], row.get("claimed_by")) for row in server.versions]


def _start(tree, output, stage):
    files = [f"tests/simulation/test_{name}.py" for name in FILES]
    command = [sys.executable, "-m", "pytest", "-q", "-p", "tests.simulation.digests", "--randomly-seed=0"]
    environment = {**os.environ, "PYTHONHASHSEED": "0", "PYTHONPATH": str(tree), _OUTPUT: str(output)}
    return subprocess.Popen([*command, f"--stage={stage}", *files], cwd=tree, env=environment)


def _read(output):
    return {test: digest for digest, _, test in (line.partition(" ") for line in output.read_text().splitlines())}


def compare(base, stages):
    """Run the tests in the working tree and at `base`, and return the exit status."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        export = ["git", "archive", "--prefix=base/", f"--output={folder}/base.tar", base]
        for command in (export, ["tar", "-x", "-C", name, "-f", f"{folder}/base.tar"]):
            subprocess.run(command, check=True)
        shutil.copy(__file__, folder / "base/tests/simulation")  # Both trees must hash in the same way.
        statuses = []
        for stage in stages:
            runs = [_start(folder / "base", folder / "before", stage), _start(Path.cwd(), folder / "after", stage)]
            statuses += [run.wait() for run in runs]
        before = _read(folder / "before")
        after = _read(folder / "after")
    changed = sorted(test for test in before.keys() | after.keys() if before.get(test) != after.get(test))
    summary = f"{len(changed)} of {len(after)} histories differ from those at {base}"
    sys.stdout.writelines(f"{line}\n" for line in (*changed, summary))
    return int(bool(changed) or any(statuses))


if __name__ == "__main__":
    sys.exit(compare(sys.argv[1], sys.argv[2:] or STAGES))
