"""What `strict` and `allow` do, and where a failed check is shown."""

import re
import sys
import warnings
from pathlib import Path

import pytest
from celery import Celery, chain

from outbox_core import Batch, ConfigurationError, InvalidInputError, OutboxWarning, StrictModeError, install
from outbox_core.common.check_catalogue import Check, Stage
from outbox_core.settings import Settings
from outbox_core.testing import OutboxTest
from tests.manual.checks_page import PAGE, generated_page

pytestmark = pytest.mark.promise("T29")

ENFORCED_BY_STRICT = 28
"""A later check that raises needs a new opt-in, because it would break apps that have `strict=True`."""


def test_the_reference_page_is_generated_from_the_catalogue():
    assert PAGE.read_text("utf-8") == generated_page(), "run `python -m tests.manual.checks_page`"


def test_each_check_has_a_test_that_it_fires_and_one_that_it_passes():
    tests = "".join(path.read_text("utf-8") for path in Path(__file__).parents[1].rglob("test_*.py"))
    wanted = {f"{check.id.replace('-', '_')}_{result}" for check in Check for result in ("fires", "passes")}
    assert wanted - set(re.findall(r"def test_(\w+?_(?:fires|passes))", tests)) == set()


def test_strict_enforces_no_check_of_a_later_release():
    assert sum(check.stage is not Stage.REPORT and not check.is_new for check in Check) == ENFORCED_BY_STRICT


def test_a_warning_points_to_the_application_once_for_each_line(make_shop):
    shop = make_shop(strict=False)

    def work(): ...

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("default")
        task = shop.task(function=work, concurency=1)
        for _ in range(3):
            task.apply_async(coutdown=1)
        task.apply_async(coutdown=1)
    assert [(one.category, one.filename) for one in caught] == [(OutboxWarning, __file__)] * 3
    assert caught[0].lineno == work.__code__.co_firstlineno
    assert len(shop.kit.effects()) == 4


def test_allow_exempts_a_check_for_one_task_or_for_all(make_shop):
    shop = make_shop(strict=True, allow=["unknown-option:shop.own", "unknown-call-option"])
    shop.task("shop.own", concurency=1).apply_async((1,), coutdown=1)
    with pytest.raises(InvalidInputError, match=r"\[unknown-option:shop.other\]"):
        shop.task("shop.other", concurency=1)
    assert "shop.other" not in shop.app.tasks


@pytest.mark.parametrize(
    ("options", "says"),
    [
        ({"allow": ["reused-ids"]}, "did you mean 'reused-id'"),
        ({"allow": "everything"}, "there is no check 'everything'"),
        ({"allow": ["reused-id:"]}, "one exact name"),
        ({"allow": ["reused-id:shop.*"]}, "one exact name"),
        ({"allow": [None]}, "allow takes ids"),
        ({"strict": "false"}, "True or False"),
    ],
)
def test_wrong_arguments_are_refused(options, says):
    with pytest.raises(ConfigurationError, match=says):
        install(Celery(set_as_current=False), **options)


@pytest.mark.parametrize("options", [{}, {"batch": Batch()}])
def test_a_strict_error_fails_a_task_without_automatic_retries(make_shop, options):
    shop = make_shop(strict=True)
    other = shop.task("shop.other")

    def work(_argument):
        shop.runs.append("tried")
        other.apply_async(coutdown=5)

    result = shop.task(function=work, autoretry_for=(Exception,), **options).delay(1)
    shop.kit.run_to_the_end()
    assert (shop.runs, result.state, type(result.result)) == (["tried"], "FAILURE", StrictModeError)


@pytest.mark.parametrize(("error", "runs"), [(StrictModeError, 1), (InvalidInputError, 3)])
def test_an_ordinary_task_retries_any_error_but_a_strict_one(make_shop, error, runs):
    shop = make_shop(strict=True)
    other = shop.task("shop.other")

    def work():
        shop.runs.append("tried")
        other.apply_async(**{"coutdown": 5} if error is StrictModeError else {"unique_until": "never"})

    result = shop.task("ordinary.work", work, autoretry_for=(Exception,), max_retries=2).apply()
    assert (len(shop.runs), result.state, type(result.result)) == (runs, "FAILURE", error)


def test_a_strict_error_fails_only_its_own_call_of_a_batch(make_shop):
    shop = make_shop(strict=True)
    other = shop.task("shop.other")

    def work(calls):
        if any(call.args == (2,) for call in calls):
            other.apply_async(coutdown=5)

    task = shop.task(function=work, batch=Batch())
    results = [task.delay(number) for number in range(4)]
    shop.kit.run_to_the_end()
    assert [result.state for result in results] == ["SUCCESS", "SUCCESS", "FAILURE", "SUCCESS"]


def test_a_chain_that_was_stored_before_strict_still_ends(make_shop):
    shop = make_shop(strict=False)
    mapped = shop.task(concurrency=1)
    with pytest.warns(OutboxWarning):
        result = chain(shop.task("shop.first").si(0), mapped.map([1, 2])).delay()
    install(shop.app, strict=True)
    with pytest.warns(OutboxWarning, match="map-ignores-options"):
        shop.kit.run_to_the_end()
    assert (shop.runs, result.state) == ([0, 1, 2], "SUCCESS")


def test_a_later_install_can_make_a_task_durable(make_shop):
    shop = make_shop(strict=False)
    with pytest.warns(OutboxWarning):
        shop.task("billing.work", concurrency=1)
    install(shop.app, durable="billing.*")
    assert not shop.outbox.runtime.checks.standing


def test_the_kit_loads_the_modules_that_a_worker_loads(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    for name in ("checked_bots", "checked_tasks"):
        (tmp_path / f"{name}.py").touch()
    app = Celery(broker="memory://", include=["checked_tasks"], set_as_current=False)
    install(app, Settings(mongo_url="mongodb://127.0.0.1:1", bots=("checked_bots",)))
    with OutboxTest(app=app):
        assert sys.modules.pop("checked_bots")
        assert sys.modules.pop("checked_tasks")
