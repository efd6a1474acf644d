"""Hosted services, as local mocks of their responses."""

import json
import socket
import struct
import threading
import time
from contextlib import closing, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from socketserver import StreamRequestHandler, ThreadingTCPServer

import bson
import pytest
from pymongo.uri_parser import parse_uri

from outbox_core import Outbox
from outbox_core.engine.mongo.errors import server_error
from outbox_core.errors import AccessDeniedError, ConfigurationError, TransientError
from outbox_core.operations.health.doctor import Doctor
from outbox_core.settings import Settings
from tests.tasks.deployment import deployment
from tests.waiting import wait_until


@contextmanager
def serving(server):
    server.daemon_threads = True
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    with server:
        try:
            yield f"127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()
            thread.join()


def read_message(stream):
    length = stream.read(4)
    return length and length + stream.read(int.from_bytes(length, "little") - 4)


@contextmanager
def refusing(mongo_server, database_name, word, code, text, login=""):
    """Yield an outbox whose server refuses the commands that contain a word."""

    class Refusing(StreamRequestHandler):
        def handle(self):
            address = parse_uri(mongo_server.url)["nodelist"][0]
            with suppress(OSError), socket.create_connection(address) as server, server.makefile("rb") as replies:
                while request := read_message(self.rfile):
                    if word in request and b"speculative" not in request:
                        body = bytes(5) + bson.encode({"ok": 0, "code": code, "errmsg": text})
                        self.wfile.write(struct.pack("<ii4si", 16 + len(body), 0, request[4:8], 2013) + body)
                    else:
                        server.sendall(request)
                        self.wfile.write(read_message(replies))

    with serving(ThreadingTCPServer(("127.0.0.1", 0), Refusing)) as address:
        url = f"mongodb://{login}{address}/?directConnection=true&serverMonitoringMode=poll"
        with closing(Outbox.from_settings(Settings(mongo_url=url, mongo_db=database_name))) as outbox:
            yield outbox


@pytest.mark.parametrize(
    ("word", "text", "login"),
    [
        (b"saslStart", "bad auth : Authentication failed.", "app:wrong@"),
        (b"findAndModify", "user is not allowed to do action [update]", ""),
    ],
)
def test_atlas_refuses_at_once(mongo_server, database_name, word, text, login):
    with refusing(mongo_server, database_name, word, 8000, text, login) as outbox, pytest.raises(AccessDeniedError):
        outbox.publish("order.placed")


def test_other_errors_of_atlas_are_transient():
    assert type(server_error(8000, "you are over your space quota", "OperationFailure")) is TransientError


@pytest.mark.parametrize(
    ("word", "code", "text"),
    [
        (b"$unionWith", 304, "Aggregation stage not supported: '$unionWith'"),
        (b"txnNumber", 301, "Retryable writes are not supported"),
    ],
)
def test_the_missing_features_of_a_server_are_reported(mongo_server, database_name, word, code, text):
    with refusing(mongo_server, database_name, word, code, text) as outbox:
        with pytest.raises(ConfigurationError, match="DocumentDB"):
            outbox.ensure_schema()
        result = dict(Doctor(outbox, "worker", lambda _: []).results())["replica set"]
    assert (result.status, text in result.text) == ("error", True)


class EmptyQueue(BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        time.sleep(0.2)
        with suppress(OSError):
            self.send_response(200)
            self.send_header("Content-Type", "application/x-amz-json-1.0")
            self.end_headers()
            self.wfile.write(json.dumps({"Messages": [], "Attributes": {"ApproximateNumberOfMessages": "0"}}).encode())


def test_sqs_needs_no_queue_for_ticks(tmp_path, mongo_server):
    with (
        serving(ThreadingHTTPServer(("127.0.0.1", 0), EmptyQueue)) as address,
        deployment(tmp_path, mongo_server) as shop,
    ):
        options = {
            "region": "eu-west-1",
            "is_secure": False,
            "predefined_queues": {"celery": {"url": f"http://{address}/1/celery"}},
        }
        with (tmp_path / "tasks.py").open("a") as module:
            module.write(
                f"app.conf.update(broker_url='sqs://key:secret@{address}', broker_transport_options={options})\n"
            )
        shop.environment |= {
            "AWS_ENDPOINT_URL": f"http://{address}",
            "AWS_EC2_METADATA_DISABLED": "true",
            "no_proxy": "127.0.0.1",
        }
        shop.environment |= dict.fromkeys(("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"), "mock")
        beat, worker = shop.beat(), shop.worker()
        result = shop.sleep.delay(0)
        wait_until(lambda: shop.row(result)["state"] == "done" and "sweep" in shop.app.outbox.overview().ticks_overdue)
        assert "Connected to sqs://" in worker.log.read_text()
        assert "UndefinedQueue" not in beat.log.read_text() + worker.log.read_text()
