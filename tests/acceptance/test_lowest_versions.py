"""The package works with the lowest version of each dependency, and with the newest Python. Needs a package index."""

import os
import shutil
import subprocess
import sys
import tomllib

import pytest

from outbox_core.dev import find_mongod, find_redis
from tests.acceptance.stack import ROOT
from tests.deliveries import EXAMPLES

pytestmark = pytest.mark.soak


def run(*command):
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout[-4_000:] + result.stderr[-4_000:]
    return result.stdout


@pytest.mark.timeout(1_200)
def test_commands_and_workers_run_on_the_lowest_versions(tmp_path, monkeypatch, mongo_server, database_name):
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    declared = [*project["dependencies"], *extras["django"], *extras["otel"]]
    lowest = [requirement.split(",")[0].replace(">=", "==") for requirement in declared]
    python, outbox = tmp_path / "bin" / "python", tmp_path / "bin" / "outbox"
    run(sys.executable, "-m", "venv", tmp_path)
    tools = ["pytest", "pytest-timeout", "hypothesis", "psutil", "sentry-sdk<3", "psycopg2-binary==2.9.5"]
    run(python, "-m", "pip", "install", "--quiet", *lowest, *tools, "-e", ROOT)
    monkeypatch.setenv("PATH", f"{find_mongod().parent}{os.pathsep}{find_redis().parent}", prepend=os.pathsep)
    monkeypatch.setenv("OUTBOX_MONGO_URL", mongo_server.url)
    monkeypatch.setenv("OUTBOX_MONGO_DB", database_name)
    monkeypatch.delenv("PYTEST_ADDOPTS", raising=False)
    run(outbox, "schema")
    assert "imported" in run(outbox, "ingest", "--verified", "--tenant", "acme", EXAMPLES)
    for command in ("stats", "audit", "dead list", "effects list", "subscriptions list", "explain event 1"):
        run(outbox, *command.split(), "--tenant", "acme")
    files = [f"tests/acceptance/test_{name}.py" for name in ("end_to_end", "broker_urls", "host_application")]
    files += ["tests/tasks/sql/test_hosting.py", "tests/tasks/test_installing.py", "tests/webhook", "tests/telemetry"]
    files += ["tests/flower/test_routes.py", "tests/worker/test_task_events.py"]
    files += ["tests/tasks/test_recovery.py::test_a_task_that_is_running_when_the_broker_stops_is_settled"]
    files += ["tests/tasks/sending/test_calls.py", "tests/tasks/test_behaviour.py", "-k", "not rabbitmq and not plain"]
    run(python, "-m", "pytest", "-q", "--tb=short", "-p", "no:cacheprovider", *files)
    run(python, "-m", "examples.demo")


@pytest.mark.timeout(1_200)
def test_tasks_run_on_the_newest_python(tmp_path):
    newest = shutil.which("python3.14")
    if newest is None:
        pytest.skip("python3.14 is not on PATH")
    python = tmp_path / "bin" / "python"
    run(newest, "-m", "venv", tmp_path)
    run(python, "-m", "pip", "install", "--quiet", "-e", f"{ROOT}[embedded,postgres,otel,dev]")
    files = [f"tests/tasks/test_{name}.py" for name in ("installing", "behaviour", "differences")]
    files += ["tests/workflows/test_api.py", "tests/tasks/sending/test_calls.py"]
    files += ["tests/acceptance/test_end_to_end.py", "tests/tasks/sql/test_hosting.py"]
    run(python, "-m", "pytest", "-q", "--tb=short", "-p", "no:cacheprovider", "-m", "not long", *files)
