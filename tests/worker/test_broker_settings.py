"""Which broker URL is used, and how its options reach Celery."""

import pytest

from outbox_core.errors import ConfigurationError
from outbox_core.settings import load_settings
from tasks.app import app
from tasks.broker import broker_settings


def test_celery_variables_are_only_a_fallback(monkeypatch):
    for name in ("BROKER_URL", "BROKER_READ_URL", "BROKER_WRITE_URL", "RESULT_BACKEND"):
        monkeypatch.setenv(f"CELERY_{name}", "redis://shop/5")
    conf = app.conf
    assert "redis://shop/5" not in (conf.broker_url, conf.broker_read_url, conf.broker_write_url, conf.result_backend)
    assert broker_settings(load_settings())["broker_url"] == "redis://shop/5"
    monkeypatch.setenv("OUTBOX_BROKER_URL", "redis://outbox/1")
    assert broker_settings(load_settings())["broker_url"] == "redis://outbox/1"


def test_every_sentinel_address_gets_the_password_and_database(monkeypatch):
    monkeypatch.setenv("OUTBOX_BROKER_URL", "sentinel://:pw@a:1;sentinel://b:2/3?master_name=shop")
    conf = broker_settings(load_settings())
    assert conf["broker_url"] == "sentinel://:pw@a:1/3;sentinel://:pw@b:2/3"
    assert conf["broker_transport_options"]["master_name"] == "shop"


def test_an_invalid_tls_option_is_refused(monkeypatch):
    monkeypatch.setenv("OUTBOX_BROKER_URL", "rediss://a/0?ssl_cert_reqs=off")
    with pytest.raises(ConfigurationError, match="use one of required, optional, none"):
        broker_settings(load_settings())
