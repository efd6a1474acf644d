"""Which broker URL is used, and how its options reach Celery."""

import subprocess
import sys
from types import SimpleNamespace

import pytest
import redis
from celery import Celery

from outbox_core.errors import ConfigurationError
from outbox_core.settings import load_settings
from outbox_core.worker.celery import broker
from outbox_core.worker.celery.broker import (
    RETRY_SETTINGS,
    consumed_queues,
    keep_reconnecting,
    missing_settings,
)
from tasks.app import app
from tasks.broker import broker_settings
from tests.acceptance.stack import refusing_port

_CONFLICTING_APP = """
from celery import Celery
from outbox_core import install
from outbox_core.worker.celery import broker

broker.version = dict(kombu="5.7.0", redis="5.3.1").get
app = Celery("shop", broker="redis://127.0.0.1:{port}")
install(app)
"""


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


def app_with(url, **settings):
    own = Celery(broker=url, set_as_current=False)
    own.conf.update(settings)
    return own


@pytest.mark.parametrize("url", ["redis://a", "rediss://a", "sentinel://a;sentinel://b", "redis+socket:///a.sock"])
def test_with_celerys_defaults_a_worker_keeps_reconnecting_to_redis(url):
    own = app_with(url)
    assert missing_settings(own) == missing_settings(app) == []
    keep_reconnecting(own)
    assert {name: own.conf[name] for name in RETRY_SETTINGS} == RETRY_SETTINGS


def test_a_worker_keeps_reconnecting_to_rabbitmq_but_exits_for_a_refused_queue():
    own = app_with("amqp://a")
    keep_reconnecting(own)
    assert (own.conf.broker_connection_max_retries, own.conf.broker_channel_error_retry) == (None, False)


@pytest.mark.parametrize("url", ["amqp://a", "memory://", None])
def test_other_brokers_lack_no_settings(url):
    assert missing_settings(app_with(url)) == []


@pytest.mark.parametrize(
    ("name", "namespace"),
    [
        ("broker_connection_max_retries", None),
        ("BROKER_CONNECTION_MAX_RETRIES", None),
        ("CELERY_BROKER_CONNECTION_MAX_RETRIES", "CELERY"),
    ],
)
def test_an_apps_own_limit_is_obeyed_and_named(name, namespace):
    own = Celery(broker="redis://a", set_as_current=False)
    own.config_from_object(SimpleNamespace(**{name: 100}), namespace=namespace)
    keep_reconnecting(own)
    assert (own.conf.broker_connection_max_retries, own.conf.broker_channel_error_retry) == (100, True)
    assert missing_settings(own) == ["broker_connection_max_retries=None"]


def test_a_broker_that_is_down_is_reported_without_remote_control():
    with refusing_port() as port, pytest.raises(redis.ConnectionError):
        consumed_queues(app_with(f"redis://127.0.0.1:{port}", worker_enable_remote_control=False))


@pytest.mark.parametrize(
    ("kombu", "redis", "scheme", "is_refused"),
    [
        ("5.7.0", "5.3.1", "redis", True),
        ("5.7.0rc1", "6.0.0", "sentinel", True),
        ("5.7.0", "6.1.0", "redis", False),
        ("5.6.2", "5.3.1", "redis", False),
        ("5.7.0", "5.3.1", "amqp", False),
        ("5.7.0", "5.3.1", "redsi", False),
    ],
)
def test_a_redis_client_that_kombu_refuses_is_reported(monkeypatch, kombu, redis, scheme, is_refused):
    monkeypatch.setattr(broker, "version", {"kombu": kombu, "redis": redis}.get)
    assert bool(broker.client_conflict(app_with(f"{scheme}://unused"))) == is_refused


@pytest.mark.long
@pytest.mark.parametrize("command", ["worker", "beat", "outbox doctor"])
@pytest.mark.usefixtures("named_database")
def test_each_program_names_the_conflict_and_its_fix(tmp_path, command):
    with refusing_port() as port:
        (tmp_path / "shop.py").write_text(_CONFLICTING_APP.format(port=port))
        argv = [sys.executable, "-m", "celery", "-A", "shop", *command.split()]
        ended = subprocess.run(argv, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)
    output = ended.stdout + ended.stderr
    assert ended.returncode != 0
    assert output.count("kombu 5.7.0 cannot use redis-py 5.3.1") == 1
    assert "pip install 'redis>=6.4'" in output
    assert "Traceback" not in output
    assert "the broker" not in output
