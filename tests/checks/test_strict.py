"""What `strict` and `allow` do, and where a failed check is shown."""

import re
import sys
import warnings
from pathlib import Path

import pytest
from celery import Celery, chain

from outbox_core import Batch, ConfigurationError, InvalidInputError, OutboxWarning, StrictModeError, install
from outbox_core.common.check_catalogue import Check, Response
from outbox_core.settings import Settings
from outbox_core.testing import OutboxTest
from tests.checks.installed import doctors_checks, installed
from tests.checks.overrides import define, override
from tests.manual.checks_page import PAGE, generated_page

pytestmark = pytest.mark.promise("T29")

ACCEPTED_BY_CELERY = {
    "unknown-option",
    "ignored-option",
    "option-needs-durable",
    "unknown-call-option",
    "invalid-tags",
    "call-deferred-to-commit",
    "call-outside-transaction",
    "ordinary-call-in-transaction",
    "task-stays-ordinary",
    "result-needs-broker",
    "override-skipped",
}


def test_the_reference_page_is_generated_from_the_catalogue():
    assert PAGE.read_text("utf-8") == generated_page(), "run `python -m tests.manual.checks_page`"


def test_each_check_has_a_test_that_it_fires_and_one_that_it_passes():
    tests = "".join(path.read_text("utf-8") for path in Path(__file__).parents[1].rglob("test_*.py"))
    wanted = {f"{check.id.replace('-', '_')}_{result}" for check in Check for result in ("fires", "passes")}
    assert wanted - set(re.findall(r"def test_(\w+?_(?:fires|passes))", tests)) == set()


def test_strict_changes_only_the_checks_of_code_that_plain_celery_accepts():
    assert {check.id for check in Check if check.response is Response.RAISES_IF_STRICT} == ACCEPTED_BY_CELERY


@pytest.mark.parametrize("strict", [True, "0.7", "0.8", 1])
def test_any_true_value_turns_their_warnings_into_errors(make_shop, strict):
    shop = make_shop(strict=strict)
    with pytest.raises(StrictModeError, match=r"ignored-option:shop.work"):
        shop.task(timeout=30)
    with pytest.raises(StrictModeError, match=r"unknown-call-option:shop.work"):
        shop.task().apply_async(coutdown=1)
    assert not shop.kit.effects()


@pytest.mark.parametrize("strict", [False, None, "", 0])
def test_a_false_value_is_the_default(make_shop, strict):
    shop = make_shop(strict=strict)
    with pytest.warns(OutboxWarning, match="unknown-call-option:shop.work"):
        shop.task().apply_async((1,), coutdown=1)
    shop.kit.run_to_the_end()
    assert shop.runs == [1]


@pytest.mark.parametrize(("strict", "status"), [(False, "warning"), (True, "error")])
def test_doctor_treats_the_warnings_of_checks_as_errors_with_strict(app_settings, strict, status):
    override(app_settings)
    with installed(app_settings, strict=strict) as app:
        define(app, rate_limit="2/s")
        assert doctors_checks(app.outbox).status == status
        install(app, allow=["stale-override:sync"])
        assert doctors_checks(app.outbox) is None


@pytest.mark.parametrize(
    "check_id",
    [
        "call-while-suspending",
        "missed-scheduled-event",
        "model-with-aliases",
        "unsupported-worker",
        "worker-needs-upgrade",
    ],
)
def test_allow_accepts_the_id_of_a_deleted_check(make_shop, check_id):
    shop = make_shop(allow=[check_id, f"{check_id}:shop.work"])
    shop.task().delay(1)
    shop.kit.run_to_the_end()
    assert shop.runs == [1]


def test_a_warning_points_to_the_application_once_for_each_line(make_shop):
    shop = make_shop()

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


def test_a_chain_that_was_stored_before_a_check_refused_it_still_ends(shop, monkeypatch):
    mapped = shop.task(concurrency=1)
    with monkeypatch.context() as patch:
        patch.setattr(shop.outbox.runtime.checks, "allows", lambda *_: True)
        result = chain(shop.task("shop.first").si(0), mapped.map([1, 2])).delay()
    with pytest.warns(OutboxWarning, match="map-ignores-options"):
        shop.kit.run_to_the_end()
    assert (shop.runs, result.state) == ([0, 1, 2], "SUCCESS")


def test_a_later_install_can_make_a_task_durable(make_shop):
    shop = make_shop()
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
