"""The format of the rows in PostgreSQL."""

import json
from dataclasses import MISSING, fields, replace
from datetime import UTC, datetime, timedelta

import pytest

from outbox_core.engine.keys.named import Named
from outbox_core.engine.limits.charges import Charge, Key
from outbox_core.engine.model.deadlines import Deadline
from outbox_core.engine.model.effect import NewTask, Unique
from outbox_core.engine.model.flow import OrderingKey
from outbox_core.engine.workflows.chord_writes import ChordMember, ChordStarted, MemberAdded
from outbox_core.engine.workflows.places import Place
from outbox_core.engine.workflows.steps import Signal
from outbox_core.errors import DefinitiveError
from outbox_core.tasks.sql.rows import SqlSignal, decode_row, encode_calls

NOW = timedelta(0)
PLAIN = NewTask(tenant_id="acme", task_id="t", bot_id="add", message="{}", relayed=True)
FULL = replace(
    PLAIN,
    queue="slow",
    default_queue="shop",
    rank=-3,
    retries=2,
    due=datetime(2030, 1, 1, tzinfo=UTC),
    replaces=True,
    members=(ChordMember("c", "t"),),
    chord_write=ChordStarted("c", "body", ["t", ["u"]], Place(root="r"), (ChordMember("outer", "body"),)),
    named=Named(("ordering_key",), may_merge=True, held_keys=("#task|held",)),
    key=OrderingKey("#task|k", blocks=False),
    unique=Unique(
        key="u",
        until_finished=True,
        debounce=timedelta(seconds=1),
        debounce_max=timedelta(seconds=2),
        copies_result=True,
        caller="running",
    ),
    place=Place(root="r", parent="p", later=("a", "b")),
    trace={"traceparent": "00-1-2-01"},
    deadline=Deadline(60_000),
    undo="signature",
    charges=(Charge("#limit:users", Key.of("ann")), Charge("#limit:tokens", cost=2.5)),
)
ONLY_IN_MONGODB = {"awaits_key", "is_staged", "expected", "calls_seen"}
NOT_CARRIED = {
    "signal",  # It is given to a call only when that is stored in MongoDB.
    "waiting_signal",  # The relay reads it from the message.
    "may_exist",  # Any row may be moved twice.
    "follows",  # A follow-on is stored with an outcome, in MongoDB.
    "lasting_permit",  # Only a follow-on has this.
    "origin",  # So is a subscription's call.
    "matched_at",  # Only such a call has this.
    "copy_of",  # An operator's command stores a copy directly.
    "new_arguments",  # So is a retry.
    "is_occurrence",  # So is a periodic call.
    "revoked",  # Only a follow-on has these two.
    "continues",
    "kept_position",  # Only the call of an undo has this.
    "keeps_key",  # Only a replacement has this.
    "has_given_id",  # The relay reads the revocations of every call.
    "error",  # A dropped call is stored where it is found.
    "awaits_relay",  # A row is behind the earlier rows already.
    "merged_calls",  # Calls are merged only in MongoDB.
    "chunks",  # They have rows of their own.
    "result_number",  # It has a meaning only in the sender's process.
    "called_at",  # The relay works it out from the row's age.
}


def test_a_row_carries_every_field():
    for value, skipped in ((FULL, NOT_CARRIED), (FULL.unique, ONLY_IN_MONGODB), (FULL.key, ()), (FULL.chord_write, ())):
        for field in fields(value):
            default = field.default if field.default_factory is MISSING else field.default_factory()
            assert field.name in skipped or getattr(value, field.name) != default, f"set {field.name} in FULL"
    (row,) = encode_calls([FULL])
    (decoded,) = decode_row(row, NOW)
    assert (decoded, decoded.trace, decoded.place.fields()) == (FULL, FULL.trace, FULL.place.fields())


@pytest.mark.parametrize("version", [1, 3])
def test_a_call_keeps_its_undo_in_both_formats(version):
    call = replace(PLAIN, undo="signature")
    (row,) = encode_calls([call])
    assert decode_row(json.dumps({**json.loads(row), "format": version}), NOW) == [call]


CALL = '"tenant_id":"acme","task_id":"t","bot_id":"add","message":"{}"'


@pytest.mark.parametrize(
    ("row", "expected"),
    [
        ('{"format":1,"calls":[{' + CALL + "}]}", [PLAIN]),
        (
            '{"format":1,"calls":[{' + CALL + ',"due":5.0,"chord":{"id":"c","added":"u"}}]}',
            [replace(PLAIN, due=timedelta(seconds=5), chord_write=MemberAdded("c", "u"))],
        ),
        (
            '{"format":1,"calls":[{' + CALL + ',"queue":"slow","rank":-3,"retries":2,"due":"2030-01-01T00:00:00+00:00",'
            '"replaces":true,"members":[["c","t"]],"key":["#task|k",false],"place":{"root":"r"},"trace":{"a":"b"},'
            '"chord":{"id":"c","body":"body","shape":["t",["u"]],"place":{"root":"r"}},'
            '"unique":{"key":"u","until_finished":true,"debounce":1.0,"debounce_max":2.0,"copies_result":true}}]}',
            [
                replace(
                    FULL,
                    default_queue="",
                    deadline=None,
                    charges=(),
                    named=None,
                    undo="",
                    chord_write=replace(FULL.chord_write, outer=()),
                    unique=replace(FULL.unique, caller=""),
                )
            ],
        ),
        (
            '{"format":1,"signal":["t","s","note","1",null,"acme"]}',
            SqlSignal("t", Signal("s", "note", "1"), None, "acme"),
        ),
    ],
)
def test_rows_of_format_1_stay_readable(row, expected):
    assert decode_row(row, NOW) == expected


@pytest.mark.parametrize(
    "row",
    [
        "null",
        '{"format":"hunter2"}',
        '{"format":1,"calls":[]}',
        '{"format":1,"calls":[{' + CALL + ',"due":"hunter2"}]}',
        '{"format":1,"signal":["t","s","note","hunter2",null,"acme"]}',
        '{"format":1,"signal":["t","s","note","1",null,null]}',
    ],
)
def test_a_damaged_row_is_refused_without_being_quoted(row):
    with pytest.raises(DefinitiveError, match=r"^it is damaged, or was not written by the outbox \(\w+\)$"):
        decode_row(row, NOW)
