"""The checks that `make lint` makes of the structure find what they are meant to."""

import ast

import pytest

from tests.architecture.structure import ENGINE, cycle_faults, floor_faults, imported_tests, internals_used


def ring(*modules):
    return {module: {following} for module, following in zip(modules, (*modules[1:], modules[0]), strict=True)}


@pytest.mark.parametrize(
    ("imports", "says"),
    [(ring("a.x", "b.y"), "several packages"), (ring("a.w", "a.x", "a.y", "a.z"), "more than 3 files")],
)
def test_a_wide_or_long_cycle_is_reported(imports, says):
    (fault,) = cycle_faults(imports)
    assert says in fault


def test_a_short_cycle_in_one_package_is_allowed():
    assert not list(cycle_faults({**ring("a.x", "a.y", "a.z"), "b.user": {"a.x"}}))


@pytest.mark.parametrize(
    ("lower", "higher"),
    [
        ("limits.choice", "limits.store.holds"),
        ("keys.store.staged_mongo", "settle.held"),
        ("mongo.client", "runtime"),
        ("limits.claiming.admission", "dispatch.planner"),
    ],
)
def test_only_an_import_from_a_higher_floor_is_reported(lower, higher):
    (fault,) = floor_faults(ring(ENGINE + lower, ENGINE + higher))
    assert fault.startswith(ENGINE + lower)


@pytest.mark.parametrize(
    "code",
    [
        "task._get_exec_options()",
        "getattr(semaphore, '_waiting', ())",
        "from celery import _state",
        "from celery import Task\nTask.replace = None",
        "import billiard.pool\nbilliard.pool.LIMIT = 1",
        "pool.flush = partial(keep, pool.flush)",
        "from celery.backends.base import Backend\nclass Own(Backend):\n    def _get_result_meta(self): ...",
    ],
)
def test_a_private_name_or_patch_is_reported(code):
    assert len(list(internals_used(ast.parse(code), set()))) == 1


def test_the_sources_own_private_names_are_allowed():
    assert not list(internals_used(ast.parse("self._pool.start()\nrow._replace(age=0)"), {"_pool"}))


@pytest.mark.parametrize(
    "code",
    [
        "from tests.cli.test_boards import run",
        "from tests.cli import test_boards as boards",
        "import tests.cli.test_boards",
        "from .test_boards import run",
    ],
)
def test_an_import_of_a_test_file_is_reported(code):
    assert list(imported_tests(ast.parse(code))) == [(1, "test_boards")]


def test_an_import_of_a_support_module_is_allowed():
    assert not list(imported_tests(ast.parse("from tests.cli.commands import run\nfrom library import test_client")))
