"""Show which simulated tests send other commands than at another commit: `make compare-histories BASE=commit`.

As a pytest plug-in, this writes a hash of each test's history to the file in OUTBOX_TEST_DIGESTS. The hash covers the
time and kind of each command, and each effect's states. It does not cover the contents of queries.
"""

import hashlib
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.simulation.workers.server import Server

FILES = ("claim_path", "backfill", "fleet_cost", "announcements", "unwritten_outcomes", "workers", "deploys")
_OUTPUT = "OUTBOX_TEST_DIGESTS"


@pytest.fixture(autouse=True)
def _write_digest(request, monkeypatch):
    servers = []
    initialize = Server.__init__
    monkeypatch.setattr(Server, "__init__", lambda server, *args: servers.append(server) or initialize(server, *args))
    yield
    if servers:
        digest = hashlib.sha256(repr(list(map(_history, servers))).encode()).hexdigest()
        with Path(os.environ[_OUTPUT]).open("a") as output:
            output.write(f"{digest} {request.node.nodeid}\n")


def _history(server):
    return server.commands, [(row["_id"], row["state"], row.get("claimed_by")) for row in server.versions]


def _start(tree, output, options):
    files = [f"tests/simulation/test_{name}.py" for name in FILES]
    command = [sys.executable, "-m", "pytest", "-q", "-p", "tests.simulation.digests", "--randomly-seed=0"]
    environment = {**os.environ, "PYTHONHASHSEED": "0", "PYTHONPATH": str(tree), _OUTPUT: str(output)}
    return subprocess.Popen([*command, *options, *files], cwd=tree, env=environment)


def _read(output):
    return {test: digest for digest, _, test in (line.partition(" ") for line in output.read_text().splitlines())}


def compare(base, options):
    """Run the tests in the working tree and at `base`, and return the exit status."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        export = ["git", "archive", "--prefix=base/", f"--output={folder}/base.tar", base]
        for command in (export, ["tar", "-x", "-C", name, "-f", f"{folder}/base.tar"]):
            subprocess.run(command, check=True)
        runs = [_start(folder / "base", folder / "before", options), _start(Path.cwd(), folder / "after", options)]
        statuses = [run.wait() for run in runs]
        before = _read(folder / "before")
        after = _read(folder / "after")
    changed = sorted(test for test in before.keys() | after.keys() if before.get(test) != after.get(test))
    summary = f"{len(changed)} of {len(after)} histories differ from those at {base}"
    sys.stdout.writelines(f"{line}\n" for line in (*changed, summary))
    return int(bool(changed) or any(statuses))


if __name__ == "__main__":
    sys.exit(compare(sys.argv[1], sys.argv[2:]))
