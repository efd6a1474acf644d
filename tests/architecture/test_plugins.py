"""The test suite's own checks: stages, split runs, leaks, and guarantees without a passing test."""

import os
import re
import subprocess
import sys
from xml.etree import ElementTree as ET

import pytest

from tests.acceptance.stack import ROOT
from tests.promises import problems
from tests.tiers import RELEASE_STAGES

pytestmark = pytest.mark.long

LEAKING = """
import subprocess, threading, time
import pymongo, pytest
from tests.acceptance.nursery import nursery

kept = []

def start_thread(seconds):
    threading.Thread(target=time.sleep, args=[seconds], daemon=True).start()

@pytest.fixture(scope="session")
def shared():
    with subprocess.Popen(["sleep", "60"]) as process:
        yield
        process.kill()

@pytest.fixture(scope="module")
def careless():
    start_thread(60)

def test_thread(): start_thread(60)
def test_process(): kept.append(subprocess.Popen(["sleep", "60"]))
def test_orphan(): subprocess.run("sleep 60 &", shell=True)
def test_forked(tmp_path):
    nursery(()).start("timeit", ["import time; time.sleep(60)"], env={}, cwd=tmp_path, log=tmp_path / "log")
def test_client(): kept.append(pymongo.MongoClient("127.0.0.1:1"))
def test_closed_client(): pymongo.MongoClient("127.0.0.1:1").close()
def test_ending_thread(): start_thread(0.01)
def test_shared(shared): ...
def test_module(careless): ...
"""

PROMISING = """
import pytest

@pytest.mark.promise("A01")
def test_quick(): ...

@pytest.mark.long
@pytest.mark.promise("A02")
def test_long(): ...

@pytest.mark.promise("A03")
def test_skipped(): pytest.skip()

@pytest.mark.xfail
@pytest.mark.promise("A04")
def test_known_failure(): assert False

@pytest.mark.soak
@pytest.mark.promise("A05")
def test_soak(): ...

@pytest.mark.alone
def test_interrupted(): raise KeyboardInterrupt
"""

VARIANTS = """
import pytest

@pytest.mark.long_variants
@pytest.mark.parametrize("case", [1, 2, 3])
def test_cases(case): ...
"""

IMPORTED_ONCE = """
import os

os.mkdir(f"{__file__}.imported")

def test_one(): ...
"""


def run_stage(folder, tests, stage, *options):
    (folder / "test_it.py").write_text(tests)
    report = folder / f"{stage}.xml"
    plugins = ["-ptests.leaks", "-ptests.promises", "-ptests.tiers", "-pxdist"]
    subprocess.run(
        [sys.executable, "-m", "pytest", *plugins, f"--stage={stage}", f"--junitxml={report}", *options],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        check=False,
    )
    return report


@pytest.mark.skipif(sys.platform != "linux", reason="orphans are found only on Linux")
def test_a_test_that_leaves_a_thread_or_a_process_fails(tmp_path):
    report = run_stage(tmp_path, LEAKING, "quick", "-oleak_timeout=1")
    failed = {case.get("name") for case in ET.parse(report).findall(".//testcase[error]")}  # noqa: S314 - our own
    assert failed == {"test_thread", "test_process", "test_orphan", "test_forked", "test_client", "test_module"}
    assert f"from {tmp_path / 'test_it.py'}:" in report.read_text()
    assert problems([report], []) == ["the stage quick has not passed; run `make stage-quick`"]


def test_only_a_test_that_passed_in_a_stage_shows_a_guarantee(tmp_path):
    reports = [run_stage(tmp_path, PROMISING, "quick", "-n1"), run_stage(tmp_path, PROMISING, "stores")]
    found = problems(reports, ["A01", "A02", "A03", "A04", "A05"])
    assert found == [f"the guarantee {one} has no passing test" for one in ("A03", "A04", "A05")]


def test_a_stage_that_was_interrupted_or_has_not_run_has_not_passed(tmp_path):
    assert len(problems([run_stage(tmp_path, PROMISING, "alone"), tmp_path / "stores.xml"], [])) == 2


def passed_in(report):
    cases = ET.parse(report).iter("testcase")  # noqa: S314 - our own
    return sorted(f"{case.get('classname')}.{case.get('name')}" for case in cases if len(case) == 0)


def test_only_the_first_case_of_a_test_with_long_variants_is_quick(tmp_path):
    assert passed_in(run_stage(tmp_path, VARIANTS, "quick")) == ["test_it.test_cases[1]"]
    assert passed_in(run_stage(tmp_path, VARIANTS, "stores")) == ["test_it.test_cases[2]", "test_it.test_cases[3]"]


def test_the_long_tests_of_silent_servers_are_in_the_stage_waiting(tmp_path):
    (tmp_path / "test_silent_server.py").write_text(VARIANTS)
    assert passed_in(run_stage(tmp_path, "", "waiting")) == [f"test_silent_server.test_cases[{n}]" for n in (2, 3)]
    assert passed_in(run_stage(tmp_path, "", "stores")) == []


def test_the_release_check_runs_each_stage_once():
    dry_run = ["make", "--dry-run", "test-long"]
    commands = subprocess.check_output(dry_run, cwd=ROOT, env={"PATH": os.environ["PATH"]}, text=True)
    assert sorted(re.findall(r"--stage=(\w+)", commands)) == sorted(RELEASE_STAGES)


@pytest.mark.parametrize("processes", [0, 3])
def test_a_split_run_imports_and_runs_each_file_once(tmp_path, processes):
    names = [f"test_{letter}" for letter in "abcdefgh"]
    for name in names:
        (tmp_path / f"{name}.py").write_text(IMPORTED_ONCE)
    report = run_stage(tmp_path, "", "quick", "-ptests.split", f"-n{processes}")
    assert passed_in(report) == [f"{name}.test_one" for name in names]
    assert problems([report], []) == []


@pytest.mark.parametrize("tests", ["def test_fails(): assert False", "import missing", "def test_exit(): os._exit(0)"])
def test_a_split_run_fails_if_one_process_does(tmp_path, tests):
    for letter in "abcdefgh":
        (tmp_path / f"test_{letter}.py").write_text(IMPORTED_ONCE)
    report = run_stage(tmp_path, f"import os\n{tests}", "quick", "-ptests.split", "-n2")
    assert problems([report], []) == ["the stage quick has not passed; run `make stage-quick`"]
