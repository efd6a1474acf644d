"""The bytes that a worker and beat exchange with MongoDB, and which of their commands are compressed."""

import struct
import zlib
from contextlib import closing
from dataclasses import dataclass

import pytest
from pymongo.uri_parser import parse_uri

from outbox_core.common.limits import Limits
from outbox_core.engine.mongo.client import compressed, connect
from tests.deploy.relay import Relay
from tests.tasks.deployment import deployment
from tests.waiting import wait_until

pytestmark = pytest.mark.long

OP_COMPRESSED = 2012
COMPRESSED_HEADER_BYTES = 25
FIRST_POLLS, COUNTED_POLLS = 6, 15
BYTES_PER_POLL = 4_500
"""A worker polls once a second, so this is under 12 GB a month."""


@dataclass
class Message:
    size: int
    is_compressed: bool
    content: bytes


class RecordingRelay(Relay):
    """Records the requests and the replies of all connections."""

    def __init__(self, port):
        self.messages = []
        super().__init__(port)
        self.url = f"mongodb://{self.address}/?directConnection=true"

    def _requests(self, client):
        with client.makefile("rb") as stream:
            while length := stream.read(4):
                data = length + stream.read(int.from_bytes(length, "little") - 4)
                is_compressed = struct.unpack_from("<i", data, 12) == (OP_COMPRESSED,)
                content = zlib.decompress(data[COMPRESSED_HEADER_BYTES:]) if is_compressed else data
                self.messages.append(Message(len(data), is_compressed, content))
                yield data

    _replies = _requests


@pytest.fixture
def relay(mongo_server):
    with closing(RecordingRelay(parse_uri(mongo_server.url)["nodelist"][0][1])) as relay:
        yield relay


def test_an_idle_worker_and_beat_exchange_few_bytes_for_each_poll(tmp_path, mongo_server, relay):
    def polls():
        return [
            place
            for place, one in enumerate(relay.messages)
            if b"$unionWith" in one.content and b"revocations" in one.content
        ]

    with deployment(tmp_path, mongo_server) as shop:
        shop.use_default_limits()
        shop.celery("beat", "-lINFO", ready="beat: Starting", OUTBOX_MONGO_URL=relay.url)
        shop.worker(OUTBOX_MONGO_URL=relay.url)
        first = len(polls()) + FIRST_POLLS
        wait_until(lambda: len(polls()) > first + COUNTED_POLLS, 120, "the polls")
    counted = relay.messages[polls()[first] : polls()[first + COUNTED_POLLS]]
    assert sum(one.size for one in counted) / COUNTED_POLLS < BYTES_PER_POLL


@pytest.mark.parametrize(
    ("option", "inside", "outside"),
    [("", True, False), ("&compressors=zlib", True, True), ("&compressors=", False, False)],
)
@pytest.mark.filterwarnings("ignore:Unsupported compressor")
def test_only_periodic_commands_are_compressed_unless_the_url_decides(relay, database_name, option, inside, outside):
    database = connect(f"{relay.url}&maxPoolSize=1{option}", database_name, Limits())
    with database.client:
        for _ in range(2):
            database.other.find_one()
            with compressed():
                database.periodic.find_one()
                database.periodic.delete_one({})
            database.other.delete_one({})
    for collection, expected in ((b"periodic", inside), (b"other", outside)):
        # The reply to a read also names the collection.
        assert [one.is_compressed for one in relay.messages if collection + b"\0" in one.content] == [expected] * 6
