"""Celery puts a call's arguments in the text of MaxRetriesExceededError."""

import pytest
from celery.exceptions import MaxRetriesExceededError

from outbox_core import Batch
from tests.checks.named import services

HIDDEN = {
    "long password": ("correct-horse", {"args": ("ann", "correct-horse")}),
    "short password": ("x7y!z", {"args": ("ann", "x7y!z")}),
    "url": ("T0/B0/xyz", {"args": ("ann",), "kwargs": {"url": "https://hooks.example/T0/B0/xyz"}}),
    "argsrepr": ("4111-1111", {"args": ("4111-1111",), "argsrepr": "(card,)"}),
    "kwargsrepr": ("4111-1111", {"kwargs": {"user": "4111-1111"}, "kwargsrepr": "{card}"}),
}


@pytest.fixture
def shop(app_settings):
    with services(app_settings) as start:
        yield start()


def define_login(shop, **retry_options):
    @shop.app.task(name="shop.login", bind=True, max_retries=0, shared=False)
    def login(self, user, password="", url=""):  # noqa: ARG001 - their names decide what is masked
        raise self.retry(**retry_options)

    return login


def shown(shop, result):
    shop.work()
    assert isinstance(result.result, MaxRetriesExceededError)
    row = shop.row(result)
    return f"{row['last_error']} {row['traceback']} {result.result} {result.traceback}"


@pytest.mark.parametrize("case", HIDDEN)
def test_the_error_hides_what_the_call_hides(shop, case, caplog):
    secret, call = HIDDEN[case]
    text = shown(shop, define_login(shop).apply_async(**call))
    assert "Can't retry shop.login" in text
    assert secret not in text + caplog.text


def test_the_error_hides_a_secret_that_was_passed_to_retry(shop):
    login = define_login(shop, args=("ann", "renewed-horse"))
    assert "renewed-horse" not in shown(shop, login.delay("ann", "correct-horse"))


def test_the_error_of_a_batch_hides_what_the_call_hides(shop):
    @shop.app.task(name="shop.pay", batch=Batch(size=1), max_retries=0, shared=False)
    def pay(calls):
        calls[0].retry()

    secret, call = HIDDEN["argsrepr"]
    assert secret not in shown(shop, pay.apply_async(**call))


def test_the_error_of_a_call_without_secrets_is_celerys(shop):
    result = define_login(shop).delay("ann")
    shop.work()
    assert str(result.result) == f"Can't retry shop.login[{result.id}] args:('ann',) kwargs:{{}}"
