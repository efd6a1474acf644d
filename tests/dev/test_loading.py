"""`outbox dev` finds the app in the current folder, and says why code does not load."""

from __future__ import annotations

from pathlib import Path

import pytest

from outbox_core.dev.loading import LoadError, discover_app, load_code

pytestmark = pytest.mark.long

APP = "from celery import Celery\napp = Celery('shop')\n"
INSTALLED = APP + "from outbox_core import install\ninstall(app)\nprint('imported')\n"


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("file", ["tasks.py", pytest.param("tasks/__init__.py", marks=pytest.mark.long)])
def test_the_users_module_wins_over_the_ready_made_app(file):
    Path(file).parent.mkdir(exist_ok=True)
    Path(file).write_text(INSTALLED + "app.conf.task_default_queue = 'shop'\n")
    found = discover_app({})
    assert (found.name, found.queues) == ("tasks", ("shop",))


def test_a_folder_without_the_module_has_no_app(monkeypatch):
    assert discover_app({}) is None
    monkeypatch.chdir(Path(__file__).parents[2])
    assert discover_app({}) is None


@pytest.mark.parametrize(
    ("code", "message"),
    [
        (APP, r"^tasks\.py has no outbox; call install\(app\)"),
        ("def broken(:", r"^tasks\.py does not load: SyntaxError: .*line 1"),
        pytest.param("import sys; sys.exit('no key')", "exited with code 1: no key", marks=pytest.mark.long),
    ],
)
def test_a_module_that_cannot_be_used_gets_one_error(code, message):
    Path("tasks.py").write_text(code)
    with pytest.raises(LoadError, match=message):
        discover_app({})


def test_the_traceback_of_a_bots_module_starts_in_the_users_code():
    Path("bots.py").write_text("undefined\n")
    with pytest.raises(LoadError) as raised:
        load_code(None, {"OUTBOX_BOTS": "bots"})
    assert raised.value.details.splitlines()[1] == f'  File "{Path.cwd() / "bots.py"}", line 1, in <module>'
