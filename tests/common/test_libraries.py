"""The check of other libraries' private names."""

import sys
from importlib import import_module

import pytest
from celery import Celery
from pymongo import MongoClient

from outbox_core import install
from outbox_core.common import libraries
from outbox_core.common.libraries import library_problem
from outbox_core.common.private_names import Uses
from outbox_core.errors import ConfigurationError

MODULE = """
class Base:
    def __init__(self):
        self._inherited = {"_key": 1}

class Pool(Base):
    def _method(self): ...
"""


@pytest.fixture
def missing(tmp_path, monkeypatch):
    (tmp_path / "some_library.py").write_text(MODULE)
    monkeypatch.syspath_prepend(tmp_path)

    def check(uses):
        monkeypatch.setattr(libraries, "USES", [uses])
        problem = library_problem()
        return problem and problem.text.partition(" lacks ")[2].removesuffix(", which the outbox needs")

    yield check
    sys.modules.pop("some_library", None)


@pytest.mark.parametrize(
    ("uses", "expected"),
    [
        (Uses("some_library:Pool", "_method", "_inherited _key"), None),
        (Uses("some_library:Pool", "_gone"), "some_library.Pool._gone"),
        (Uses("some_library:Pool", in_code="_gone"), "some_library.Pool._gone"),
        (Uses("some_library:Gone", "_method"), "some_library.Gone"),
        (Uses("some_library._gone", "name"), "some_library._gone"),
        (Uses("some_library", "_gone", if_loaded=True), None),
        (Uses("celery", "_gone", since="99"), None),
        (Uses("celery", "_gone", since="5.5"), "celery._gone"),
    ],
)
def test_a_name_is_missing_unless_it_exists_or_is_not_needed(missing, uses, expected):
    assert missing(uses) == expected


def test_an_optional_library_is_checked_once_it_is_imported(missing):
    import_module("some_library")
    assert missing(Uses("some_library", "_gone", if_loaded=True)) == "some_library._gone"


def test_a_method_that_a_tracing_library_has_replaced_hides_no_name(missing):
    import_module("some_library").Base.__init__ = lambda _: None
    assert missing(Uses("some_library:Pool", in_code="_inherited")) is None


def test_the_problem_names_the_library_and_its_tested_versions(monkeypatch):
    monkeypatch.delattr(MongoClient, "_retryable_write")
    text, fix = library_problem()
    assert text.startswith("pymongo 4.")
    assert "MongoClient._retryable_write" in text
    assert "tested with: pymongo 4.13 to 4." in fix


def test_install_explains_an_error_that_a_missing_name_causes(monkeypatch):
    app = Celery("shop", set_as_current=False)
    monkeypatch.delattr(Celery, "_get_backend")
    with pytest.raises(ConfigurationError, match=r"celery [\d.]+ lacks celery\.app\.base\.Celery\._get_backend"):
        install(app)
