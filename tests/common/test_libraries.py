"""The check of other libraries' private names."""

import sys
from importlib import import_module
from types import SimpleNamespace

import pytest
from celery import Celery
from pymongo import MongoClient

from outbox_core import install
from outbox_core.common import libraries
from outbox_core.common.django_schemas import django_connections
from outbox_core.common.libraries import library_problem
from outbox_core.common.private_names import Uses
from outbox_core.errors import ConfigurationError
from outbox_core.postgres import savepoints
from outbox_core.postgres.callers import caller_of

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


def test_a_library_is_checked_only_once_the_outbox_uses_it(missing, monkeypatch):
    monkeypatch.setattr(libraries, "USED_THROUGH", {"some_library": ("some_feature",)})
    assert missing(Uses("some_library", "_gone")) is None
    monkeypatch.setitem(sys.modules, "some_feature", SimpleNamespace())
    assert missing(Uses("some_library", "_gone")) == "some_library._gone"


@pytest.fixture
def other_sqlalchemy(monkeypatch):
    """Return a connection of a SQLAlchemy that lacks a private name."""
    with import_module("sqlalchemy").create_engine("sqlite://").connect() as connection:
        monkeypatch.delattr("sqlalchemy.orm.session._sessions")
        savepoints._sqlalchemy_problem.cache_clear()
        yield connection
    connection.engine.dispose()
    savepoints._sqlalchemy_problem.cache_clear()


def test_sqlalchemy_is_required_only_for_its_own_connections(other_sqlalchemy, monkeypatch):
    assert library_problem() is None
    assert savepoints._other_sessions(object(), SimpleNamespace(driver=object(), owner=None)) == []
    lacks = r"sqlalchemy [\d.]+ lacks sqlalchemy\.orm\.session\._sessions.*tested with"
    with pytest.raises(ConfigurationError, match=lacks):
        savepoints._other_sessions(other_sqlalchemy, SimpleNamespace(driver=object(), owner=other_sqlalchemy))
    monkeypatch.setattr(other_sqlalchemy, "dialect", SimpleNamespace(name="postgresql"))
    with pytest.raises(ConfigurationError, match=lacks):
        caller_of(other_sqlalchemy)


@pytest.mark.parametrize(("version", "expected"), [((3, 2, 25), None), ((4, 1, 0), "connections")])
def test_the_connections_of_an_old_django_are_left_alone(monkeypatch, version, expected):
    monkeypatch.setitem(sys.modules, "django", SimpleNamespace(VERSION=version))
    monkeypatch.setitem(sys.modules, "django.conf", SimpleNamespace(settings=SimpleNamespace(configured=True)))
    monkeypatch.setitem(sys.modules, "django.db", SimpleNamespace(connections="connections"))
    assert django_connections() == expected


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
