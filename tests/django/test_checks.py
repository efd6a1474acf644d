"""Calls that do not join the `atomic()` block around them."""

import pytest

pytestmark = pytest.mark.promise("T29")

AUDIT = "DATABASES['audit'] = {'ENGINE': 'django.db.backends.sqlite3', 'NAME': ':memory:'}"
PRELUDE = """
import asyncio
import warnings
from contextlib import contextmanager, suppress
from functools import partial
from asgiref.sync import async_to_sync, sync_to_async
from celery import current_app
from django.db import transaction
from outbox_core import OutboxWarning, StrictModeError, install

app = current_app._get_current_object()
outbox = install(app, durable="checked.*")
warnings.simplefilter("error", OutboxWarning)

@app.task(name="checked.work")
def work(name): ...

@app.task(name="ping")
def ping(): ...

@contextmanager
def refused(entry):
    install(app, strict=True)
    try:
        yield
    except StrictModeError as error:
        assert str(error).endswith(f"[{entry}]"), error
    else:
        raise AssertionError(f"not refused: {entry}")

@contextmanager
def reported(entry):
    with warnings.catch_warnings(record=True, action="always", category=OutboxWarning) as caught:
        yield
    assert [str(one.message).rpartition(" ")[2] for one in caught] == [f"[{entry}]"], caught
"""
DEFERRING = """
class AfterCommit(app.Task):
    def apply_async(self, *args, **options):
        call = partial(super().apply_async, *args, **options)
        return transaction.on_commit(call) if self.defers else call()

@app.task(base=AfterCommit, name="checked.deferred")
def deferred(name): ...
"""


def stored_calls(shop, statements, settings=AUDIT):
    shop.manage("migrate")
    (shop.folder / "program.py").write_text(PRELUDE + statements)
    shop.shell(f"import runpy; runpy.run_path({str(shop.folder / 'program.py')!r})", settings=settings)
    return shop.sql("SELECT count(*) FROM outbox.calls")[0]


@pytest.fixture(autouse=True)
def _folder(shop, tmp_path):
    shop.folder = tmp_path


def test_call_outside_transaction_fires_with_strict(shop):
    statements = """
entry = "call-outside-transaction:checked.work"
with refused(entry), transaction.atomic("audit"):
    work.delay("on another alias")
with refused("call-outside-transaction:order.paid"), transaction.atomic("audit"):
    outbox.publish("order.paid")
with refused("call-outside-transaction:approved"), transaction.atomic("audit"):
    outbox.signal("some-task", "approved")
with refused(entry), transaction.atomic():
    async_to_sync(work.adelay)("in another thread")
with refused(entry), transaction.atomic():
    asyncio.run(work.adelay("in an event loop"))
with refused(entry), transaction.atomic("audit"):
    with suppress(LookupError), transaction.atomic("audit"):
        raise LookupError
    work.delay("after the rollback of a savepoint")
transaction.set_autocommit(False)
with refused(entry):
    work.delay("without autocommit")
transaction.set_autocommit(True)
with refused("ordinary-call-in-transaction:ping"), transaction.atomic():
    ping.delay()
with refused("change-outside-transaction:subscribe"), transaction.atomic():
    outbox.subscribe("acme", "notify", work)
"""
    assert stored_calls(shop, statements) == 0


def test_call_outside_transaction_fires_without_the_django_app(shop):
    statements = """
with refused("call-outside-transaction:checked.work"), transaction.atomic():
    work.delay("without the app")
"""
    assert stored_calls(shop, statements, "INSTALLED_APPS.remove('outbox_core.django')") == 0


def test_call_outside_transaction_passes_for_calls_that_join_or_follow_a_transaction(shop):
    statements = """
with transaction.atomic("audit"), transaction.atomic():
    work.delay("joins")
    transaction.on_commit(lambda: work.delay("after the inner commit"))
    transaction.on_commit(ping.delay)
with transaction.atomic("audit"), outbox.outside_transaction():
    work.delay("stated")
with transaction.atomic():
    async_to_sync(sync_to_async(work.delay))("back in the thread")
async_to_sync(work.adelay)("after the block")
"""
    assert stored_calls(shop, statements) == 5


def test_a_call_after_another_databases_commit_survives_a_later_rollback(shop):
    statements = """
def in_a_new_block():
    with transaction.atomic():
        work.delay("undone with the block's other writes")

with suppress(PermissionError), transaction.atomic():
    with transaction.atomic("audit"):
        transaction.on_commit(lambda: work.delay("kept"), using="audit")
        transaction.on_commit(in_a_new_block, using="audit")
    work.delay("undone")
    raise PermissionError
"""
    assert stored_calls(shop, statements) == 1


def test_without_strict_the_calls_are_reported_and_made_as_written(shop):
    statements = """
AfterCommit.defers = True
with reported("call-deferred-to-commit:checked.deferred"), transaction.atomic():
    deferred.delay("after the commit")
with reported("call-outside-transaction:checked.work"), transaction.atomic("audit"):
    work.delay("kept")
    transaction.set_rollback(True, "audit")
"""
    assert stored_calls(shop, DEFERRING + statements) == 2


def test_call_deferred_to_commit_fires_with_strict(shop):
    statements = """
AfterCommit.defers = True
with refused("call-deferred-to-commit:checked.deferred"), transaction.atomic():
    deferred.delay("deferred")
"""
    assert stored_calls(shop, DEFERRING + statements) == 0


def test_call_deferred_to_commit_passes_for_an_override_that_calls_at_once(shop):
    statements = """
AfterCommit.defers = False
with transaction.atomic():
    deferred.delay("joins")
"""
    assert stored_calls(shop, DEFERRING + statements) == 1
