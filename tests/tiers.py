"""A pytest plug-in that assigns each test to one stage, and adds `--stage` to select one.

`make test` runs the stage `quick`, and `make test-long` all of RELEASE_STAGES. `make soak` runs the stage `soak`, and
the tests of other stages that then get random inputs or larger budgets.
"""

import os
import random
import time

import pytest

SOAK = "OUTBOX_TEST_SOAK_SEED" in os.environ
"""Whether tests use random inputs and their full budgets."""

SEED = int(os.environ.get("OUTBOX_TEST_SOAK_SEED", "0"))

RELEASE_STAGES = ("quick", "stores", "waiting", "processes", "simulation", "alone")

_SIMULATION_FOLDERS = {"simulation", "fuzz"}
_PROCESS_FOLDERS = {"acceptance", "benchmarks", "deploy", "dev", "django", "parity"}
_PROCESS_FIXTURES = {"deploy", "redis_server", "replica_set"}
_SERVER_FIXTURES = {"mongo_server", "server", *_PROCESS_FIXTURES}


def seeds(*, quick, long, soak):
    """Return this many seeds for each command, as a test's parameters. Those for `make soak` differ in each run."""
    fixed = quick + long
    return [
        *range(quick),
        *(pytest.param(seed, marks=pytest.mark.long) for seed in range(quick, fixed)),
        *(pytest.param(SEED + seed, marks=pytest.mark.soak) for seed in range(fixed, fixed + soak) if SOAK),
    ]


def needs_server(item):
    """The fixtures that run a test on both stores have the parameters "memory" and "mongo"."""
    parameters = item.callspec.params.values() if hasattr(item, "callspec") else ()
    stores = {value for value in parameters if type(value) is str}
    if "mongo" in stores or _SERVER_FIXTURES.intersection(item.fixturenames):
        return True
    in_memory = "memory" in stores or "kit" in item.fixturenames
    return "app_settings" in item.fixturenames and not in_memory


def _is_variant(item):
    """Return whether this is a later case of a parametrized test."""
    return hasattr(item, "callspec") and any(item.callspec.indices.values())


def stage_of(item):
    markers = {marker.name for marker in item.iter_markers()}
    if "soak" in markers or ("soak_variants" in markers and _is_variant(item)):
        return "soak"
    if "alone" in markers:
        return "alone"
    is_long = "long" in markers or ("long_variants" in markers and _is_variant(item))
    if not is_long and ("quick" in markers or not needs_server(item)):
        return "quick"
    return _long_stage_of(item)


def _long_stage_of(item):
    folder = item.path.parent.name
    if item.path.name.startswith("test_silent_"):
        return "waiting"
    if folder in _SIMULATION_FOLDERS:
        return "simulation"
    if folder in _PROCESS_FOLDERS or _PROCESS_FIXTURES.intersection(item.fixturenames):
        return "processes"
    return "stores"


def _is_selected(item, stage):
    if stage == "release":
        return stage_of(item) in RELEASE_STAGES
    if stage == "soak" and SOAK and (item.get_closest_marker("hypothesis") or item.get_closest_marker("varied")):
        return True
    return stage_of(item) == stage


def pytest_addoption(parser):
    parser.addoption("--stage", choices=[*RELEASE_STAGES, "release", "soak"], help="run only the tests of this stage")
    parser.addoption("--until", type=float, help="start no test after this Unix time")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    if stage := config.getoption("stage"):
        selected = {item: None for item in items if _is_selected(item, stage)}
        config.hook.pytest_deselected(items=[item for item in items if item not in selected])
        items[:] = selected
    if stage == "release":  # A run that stops at its first failure then often starts no server.
        items.sort(key=needs_server)
    if SOAK:  # A short run then samples every kind of test.
        random.Random(SEED).shuffle(items)  # noqa: S311 - a repeatable order


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    until = item.config.getoption("until")
    if until and time.time() > until:
        pytest.skip("the time is over")
