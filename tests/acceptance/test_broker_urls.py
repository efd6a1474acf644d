"""Real workers behind Sentinel and over TLS."""

import re

import pytest
import redis

from tests.acceptance.redis_servers import Sentinel, TLSRedis
from tests.waiting import wait_until

pytestmark = pytest.mark.long


def start_and_deliver(stack, url):
    processes = stack.worker(processes=1, OUTBOX_BROKER_URL=url), stack.beat(OUTBOX_BROKER_URL=url)
    assert "Connected to" in processes[0].log.read_text()
    stack.subscribe("acme", "note-it")
    stack.append("acme")
    wait_until(lambda: stack.all_done("acme", 1))
    return processes


@pytest.mark.promise("C03")
def test_work_continues_after_a_sentinel_failover(stack, tmp_path, redis_server, own_broker):
    with (
        Sentinel(tmp_path / "sentinel") as sentinel,
        redis.Redis("127.0.0.1", sentinel.port) as control,
        redis.Redis.from_url(own_broker.url) as replica,
    ):
        replica.replicaof("127.0.0.1", redis_server.port)
        wait_until(lambda: replica.info()["master_link_status"] == "up")
        control.execute_command("SENTINEL", "MONITOR", "shop", "127.0.0.1", redis_server.port, 1)
        control.execute_command("SENTINEL", "SET", "shop", "down-after-milliseconds", 2_000)
        control.execute_command("ACL", "SETUSER", "default", ">sentinel-word")
        url = f"sentinel://127.0.0.1:{sentinel.port}/2?master_name=shop&sentinel_password=sentinel-word"
        processes = start_and_deliver(stack, url)
        redis_server.kill()
        stack.append("acme", 3)
        replica.connection_pool.disconnect()  # A promotion closes the replica's client connections.
        wait_until(lambda: f":{own_broker.port}" in str(control.info("sentinel")["master0"]), 60)
        assert replica.info()["role"] == "master"
        stack.append("acme")
        wait_until(lambda: stack.all_done("acme", 5), 90)
        wait_until(lambda: any(one["db"] == "2" and one["cmd"] == "brpop" for one in replica.client_list()), 90)
    assert set(stack.runs.values()) == {1}
    assert all(process.poll() is None and "sentinel-word" not in process.log.read_text() for process in processes)


@pytest.mark.soak_variants
@pytest.mark.parametrize("options", ["ssl_ca_certs={cert}", "ssl_cert_reqs=none"])
def test_tls_works_with_a_trusted_certificate_or_the_opt_out(stack, tmp_path, options):
    with TLSRedis(tmp_path / "tls") as broker:
        start_and_deliver(stack, f"rediss://127.0.0.1:{broker.port}/0?" + options.format(cert=broker.folder / "cert"))
    assert list(stack.runs.values()) == [1]


@pytest.mark.parametrize("url", ["rediss://127.0.0.1:{port}/0", "rediss://localhost:{port}/0?ssl_ca_certs={cert}"])
def test_an_unknown_issuer_or_another_host_name_is_rejected(stack, tmp_path, url):
    with TLSRedis(tmp_path / "tls") as broker:
        url = url.format(port=broker.port, cert=broker.folder / "cert")
        worker = stack.celery("worker", "-c1", "-lINFO", name="worker", OUTBOX_BROKER_URL=url)
        wait_until(lambda: "ssl_cert_reqs=none to skip verification" in worker.log.read_text())
    assert " ready." not in worker.log.read_text()


def test_the_broker_option_of_the_celery_command_wins(stack, own_broker):
    worker = stack.celery("-b", own_broker.url, "worker", "-c1", "-lINFO", name="worker")
    wait_until(lambda: "Connected to" in worker.log.read_text())
    assert re.search(rf"Connected to \S+:{own_broker.port}/0", worker.log.read_text())
