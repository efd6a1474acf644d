"""Values, ids, webhook requests and command arguments as applications and operators really pass them."""

import hashlib
import hmac
import io
import json
import subprocess
import sys
import uuid
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from itertools import permutations
from urllib.parse import urlencode

import pytest
from bson import ObjectId
from click.testing import CliRunner
from django.http.request import HttpHeaders
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel
from starlette.datastructures import Headers
from werkzeug.datastructures import EnvironHeaders

from outbox_core import InvalidInputError, Outbox, StrictModeError
from outbox_core.cli import outbox as cli
from outbox_core.cli.options import parse_time
from outbox_core.errors import SubscriptionNotFoundError
from outbox_core.events.store.log import MongoEventLog
from outbox_core.local import LocalOutbox
from outbox_core.sources.files import _items, read_lines
from outbox_core.sources.github import read_delivery
from outbox_core.subscriptions.bots import Bot, registry
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from tests.deliveries import EXAMPLES, deliveries_of, issue_payload

OBJECT_ID, KEY = ObjectId("65f0a1b2c3d4e5f601234567"), uuid.UUID(int=7)
NOW = datetime(2026, 1, 9, tzinfo=UTC)


class Colour(Enum):
    RED = "red"


@dataclass
class Item:
    price: Decimal
    colour: Colour


class Order(BaseModel, arbitrary_types_allowed=True):
    id: ObjectId
    day: date


@pytest.fixture(params=["memory", "mongo"])
def outbox(request):
    return LocalOutbox(at_once=False) if request.param == "memory" else request.getfixturevalue("named_outbox")


@pytest.fixture
def calls(monkeypatch):
    """Register the bots `old` and `new`, which record their name and argument."""
    seen = []
    for name in ("old", "new"):
        bot = Bot(bot_id=name, function=lambda _run, to=None, name=name: seen.append((name, to)))
        monkeypatch.setitem(registry._handlers, name, bot)
    return seen


def work(outbox):
    outbox.drain_tenant("acme")
    while outbox.run_slice("acme").more:
        pass


def stored(outbox, event_id, tenant="acme"):
    return outbox.tenant(tenant).part(MongoEventLog).get([event_id])[event_id]


@pytest.mark.promise("E09")
def test_common_types_are_stored_in_their_json_forms(outbox):
    order = Order(id=OBJECT_ID, day=NOW.date())
    data = {"at": NOW, "ids": (KEY, OBJECT_ID), "item": Item(Decimal("9.90"), Colour.RED), "order": order}
    outbox.append("acme", type="order", event_id="a", data=data)
    outbox.append("acme", type="order", event_id="b", data=order)
    assert stored(outbox, "b").data == {"id": str(OBJECT_ID), "day": "2026-01-09"}
    assert stored(outbox, "a").data == {
        "at": "2026-01-09T00:00:00+00:00",
        "ids": [str(KEY), str(OBJECT_ID)],
        "item": {"price": "9.90", "colour": "red"},
        "order": stored(outbox, "b").data,
    }


def test_a_refusal_names_the_path_the_type_and_the_remedy():
    with pytest.raises(InvalidInputError, match=r"data\['items'\]\[1\]\['tags'\] holds a set; convert it"):
        Outbox.local().append("acme", type="order", data={"items": [{}, {"tags": {1}}]})


@pytest.mark.parametrize("value", [0, 17, KEY, OBJECT_ID])
def test_ids_may_be_ints_uuids_and_object_ids(outbox, value):
    outbox.append(value, type="order", event_id=value, subject=value)
    assert stored(outbox, str(value), str(value)).attributes.subject == str(value)
    assert outbox.subscribe(value, value, "bot").sub_id == str(value)
    assert outbox.pause_subscription(value, value, by="me", why="test")
    boards = outbox.boards(value)
    boards.create_board(value, ["todo"])
    boards.create_card(value, "title", card_id=value, event_id=f"card:{value}")
    assert boards.delete_card(value).card.card_id == str(value)


def test_a_transaction_stores_data_as_it_was_when_appended(outbox):
    def body(transaction):
        data = {}
        for data["n"] in (1, 2):
            transaction.append(type="order", event_id=data["n"], data=data)

    outbox.run_in_transaction("acme", body)
    assert [stored(outbox, name).data for name in "12"] == [{"n": 1}, {"n": 2}]


@pytest.mark.promise("E46")
def test_reusing_an_event_id_warns_only_if_the_content_differs(outbox, caplog):
    event = {"type": "order", "event_id": "order:17", "data": {"at": NOW, "items": (1,)}}
    other = {**event, "data": {}}
    outbox.append("acme", **event)
    assert outbox.append("acme", **event).duplicate
    assert not caplog.records
    outbox.append("acme", **other)
    outbox.run_in_transaction("acme", lambda transaction: transaction.append(**other))
    outbox.append_many("apex", [event, other])
    assert caplog.text.count("'order:17' was reused with different content") == 3
    assert stored(outbox, "order:17", "apex").data == stored(outbox, "order:17").data != {}


@pytest.mark.parametrize("framework", [EnvironHeaders, HttpHeaders, Headers])
def test_a_signed_form_delivery_with_a_frameworks_headers(framework):
    key, body = "shared", urlencode({"payload": json.dumps(issue_payload(title="a+b & ü"))}).encode()
    signature = "sha256=" + hmac.new(key.encode(), body, hashlib.sha256).hexdigest()
    headers = {"X-GitHub-Event": "issues", "X-GitHub-Delivery": "d", "X-Hub-Signature-256": signature}
    environ = {"HTTP_" + name.upper().replace("-", "_"): value for name, value in headers.items()}
    headers = framework(headers if framework is Headers else environ)
    assert read_delivery(headers, body, secret=key).change.title == "a+b & ü"
    with pytest.raises(InvalidInputError, match="signature"):
        read_delivery(headers, body + b"+", secret=key)


def deliver(outbox, action, second, labels):
    payload = issue_payload(
        action, at=f"2026-01-01T00:00:0{second}Z", labels=[{"name": name} for name in labels], label={"name": "bug"}
    )
    headers = {"X-GitHub-Event": "issues", "X-GitHub-Delivery": f"{action}-{second}"}
    outbox.ingest_github("acme", headers, json.dumps(payload).encode(), verified=True)
    work(outbox)
    return outbox.boards("acme").card("gh.issue.7001").labels


@pytest.mark.parametrize(
    "order", list(permutations([("opened", 0, []), ("labeled", 1, ["bug"]), ("unlabeled", 5, [])]))
)
def test_the_newest_label_change_wins_in_any_order(outbox, order):
    assert [deliver(outbox, *delivery) for delivery in order][-1] == ()


@pytest.mark.promise("E36")
def test_an_issue_first_seen_closed_fires_a_one_shot_that_only_a_newer_label_rearms(outbox, calls):
    outbox.subscribe("acme", "bugs", "old", sources=["board"], labels=["bug"], consume_labels=["bug"])
    for action, second in (("closed", 5), ("labeled", 1), ("labeled", 5), ("edited", 6)):
        assert deliver(outbox, action, second, ["bug"]) == ()
        assert len(calls) == 1
    deliver(outbox, "labeled", 7, ["bug"])
    assert len(calls) == 2


def test_a_json_array_of_deliveries_reads_like_lines():
    array = io.BytesIO(json.dumps(deliveries_of(EXAMPLES), indent=2).encode("utf-8-sig"))
    assert list(read_lines(array, secret=None)) == list(read_lines(io.BytesIO(EXAMPLES.read_bytes()), secret=None))


TEXT = st.text('[]{},"\\a', max_size=5)


@pytest.mark.long
@given(st.lists(st.recursive(TEXT | st.none(), lambda x: st.lists(x) | st.dictionaries(TEXT, x), max_leaves=4)))
def test_an_array_is_split_into_its_items(items):
    raw = json.dumps(items).encode()
    assert list(map(json.loads, _items(io.BytesIO(raw), 10_000))) == items
    with pytest.raises(InvalidInputError, match="incomplete"):
        list(_items(io.BytesIO(raw[:-1]), 10_000))


@pytest.mark.soak
@pytest.mark.usefixtures("named_database")
@pytest.mark.parametrize("form", ["cloudevents", "github"])
@pytest.mark.parametrize(("depth", "message"), [(1, "10,000 invalid items"), (2, "the item at byte 1 is over")])
def test_a_huge_array_of_empty_objects_is_refused_within_a_gigabyte(tmp_path, form, depth, message):
    file = tmp_path / "huge.json"
    file.write_bytes(b"[" * depth + b"{}," * 20 * 2**20 + b"{}" + b"]" * depth)
    main = "import resource as r, outbox_core.cli as cli; r.setrlimit(r.RLIMIT_AS, (10**9, 10**9)); cli.main()"
    command = [sys.executable, "-c", main, "ingest", "--verified", "--tenant", "acme", "--format", form, file]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (result.returncode, message in result.stderr) == (2, True), result.stderr


@pytest.mark.parametrize(
    ("text", "minutes"), [("2h ago", 120), ("1h30m", 90), ("5min", 5), ("1w", 10_080), ("2 days ago", 2_880)]
)
def test_relative_times(text, minutes):
    assert parse_time("--since", text, NOW) == NOW - timedelta(minutes=minutes)


def test_a_time_without_a_zone_is_announced_as_utc(capsys):
    assert parse_time("--since", "2026-01-09T00:00Z", NOW) == parse_time("--since", "2026-01-09", NOW) == NOW
    assert capsys.readouterr().err == "--since 2026-01-09 has no time zone and is read as UTC\n"


def test_a_term_with_surrounding_space_is_refused():
    with pytest.raises(StrictModeError, match=r"did you mean 'order'\?"):
        Outbox.local().subscribe("acme", "s", "bot", types=[" order "])
    result = CliRunner().invoke(cli, "subscriptions add --tenant acme s --bot bot --type ' order '")
    assert result.exit_code == 2
    assert "did you mean 'order'?" in result.output


@pytest.mark.promise("E34")
def test_an_update_keeps_queued_effects_and_unnamed_fields(outbox, calls):
    before = outbox.subscribe("acme", "s", "old", types=["order"], vars={"to": "a"})
    outbox.append("acme", type="order")
    outbox.drain_tenant("acme")
    outbox.append("acme", type="order")
    after = outbox.update_subscription("acme", "s", vars={"to": "b"})
    assert (after.match, after.horizon) == (before.match, before.horizon)
    for wrong in ({"typs": ["x"]}, {"types": "x"}, {"vars": {"unknown": 1}}, {"enabled": False}):
        with pytest.raises(InvalidInputError):
            outbox.update_subscription("acme", "s", **wrong)
    with pytest.raises(SubscriptionNotFoundError):
        outbox.update_subscription("acme", "missing", types=[])
    work(outbox)
    assert calls == [("old", "b")] * 2
    assert outbox.audit("acme").proven


@pytest.mark.promise("O09")
def test_an_updated_subscription_follows_the_pauses_of_its_current_bot(outbox, calls):
    outbox.subscribe("acme", "s", "old")
    outbox.pause_bot("old", by="me", why="test")
    outbox.append("acme", type="order")
    assert outbox.update_subscription("acme", "s", types=["order"]).paused
    work(outbox)
    assert not outbox.update_subscription("acme", "s", bot_id="new").paused
    work(outbox)
    assert calls == [("new", None)]
    assert outbox.update_subscription("acme", "s", bot_id="old").paused


@pytest.mark.usefixtures("calls")
def test_the_update_command_changes_only_the_given_fields(named_outbox):
    named_outbox.subscribe("acme", "s", "old", types=["order"], labels=["bug"], repo="r")
    result = CliRunner().invoke(cli, "subscriptions update --tenant acme s --var to=3 --clear labels")
    assert result.output == "s is updated and matches repo: r; types: order\n"
    (rule,) = named_outbox.tenant("acme").part(MongoSubscriptions).all()
    assert (rule.vars, rule.repo, rule.match.types, rule.match.labels) == ({"to": 3}, "r", ("order",), ())
    for wrong in ("", "--bot missing", "--type ' order'"):
        assert CliRunner().invoke(cli, f"subscriptions update --tenant acme s {wrong}").exit_code == 2


@pytest.mark.parametrize(
    "command", ["cards show gh.issue.7001", "explain event d --data", "explain card gh.issue.7001"]
)
@pytest.mark.parametrize("option", ["", "--json"])
def test_user_text_prints_as_plain_text(named_outbox, command, option):
    text = ":smile: [red]x \x1b]0;t\x07\x9b2J\u202e"
    payload = json.dumps(issue_payload(text, title=text)).encode()
    named_outbox.ingest_github("acme", {"X-GitHub-Event": "issues", "X-GitHub-Delivery": "d"}, payload, verified=True)
    output = CliRunner().invoke(cli, f"{command} --tenant acme {option}", color=True).output
    assert r":smile: [red]x \u001b]0;t\u0007\u009b2J\u202e" in output
    assert output.replace("\n", "").isprintable()
