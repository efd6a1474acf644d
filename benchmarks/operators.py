"""What each command for operators takes on one tenant with a million rows, and by which plan its queries went.

    python -m benchmarks.operators [--rows 1000000] [--only stats dead …] [--json FILE]

The tenant is as busy as a morning after: half of its rows are done, the rest failed, due, paused or in hand, of ten
rules and three bots, all of it journaled as a drain would have done. Each command runs as `outbox` would run it, in
this process; the server's profiler tells how many commands it took, what they read, and whether one read a whole
collection. Seconds are this machine's; what a page reads is the same on any.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import tempfile
import time
from collections import Counter
from dataclasses import asdict, dataclass
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any

from click.testing import CliRunner

from outbox_core import Outbox
from outbox_core.cli import outbox as command_line
from outbox_core.common.limits import Limits
from outbox_core.dev import EmbeddedMongo
from outbox_core.effects.model import LAUNCH, Attributes, NewEffect
from outbox_core.events.subscribing import enable_subscription
from outbox_core.stores.codec.effects import effect_document
from outbox_core.stores.mongo.client import connect

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from datetime import datetime

    from pymongo.database import Database

    Mongo = Database[dict[str, Any]]

TENANT, RULES, BOTS, BATCH = "acme", 10, 3, 200
CARD_EVERY = 1_000
"""Of so many events one tells of the one card."""

STATES = (
    *("done",) * 10,
    *("failed",) * 4,
    *("pending",) * 4,
    *("paused", "claimed"),
)
"""The states of twenty rows in a row; a state's rows are of every rule."""

ERRORS = ("TimeoutError", "KeyError", "ValueError", "ConnectionError")
RARE, RARE_EVERY, RARE_FIRST = "RareError", 50_000, 104
"""One failed row in so many has an error of its own."""

AT_ONCE = 5_000
FEW = 1_000
_PROFILE_BYTES = 256 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class Took:
    """What one command took: its seconds, its store commands, the most that one of them read, and its plans."""

    command: str
    exit_code: int
    seconds: float
    commands: int
    most_keys: int
    most_documents: int
    returned: int
    plans: tuple[str, ...]
    whole_collections: tuple[str, ...]


def main() -> None:
    """Seed a database, run each command on it, print a table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, default=1_000_000)
    parser.add_argument("--only", nargs="*", default=[], help="commands that begin with one of these words")
    parser.add_argument("--json", type=Path, default=None)
    given = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, EmbeddedMongo(Path(folder) / "mongo") as mongo:
        os.environ.update(OUTBOX_MONGO_URL=mongo.url, OUTBOX_MONGO_DB="bench", OUTBOX_BOTS="")
        outbox = Outbox.from_settings()
        database = connect(mongo.url, "bench", Limits())
        began = time.monotonic()
        seed(outbox, database, given.rows)
        print(f"{given.rows:,} rows in {time.monotonic() - began:.0f} s", file=sys.stderr)
        took = [measured(database, argv) for argv in argvs(database, given.rows) if wanted(argv, given.only)]
        outbox.close()
        database.client.close()
    print(table(took))
    if given.json is not None:
        given.json.write_text(json.dumps([asdict(one) for one in took], indent=1) + "\n", "utf-8")
    if any(one.whole_collections or one.exit_code not in {0, 1} for one in took):
        raise SystemExit(1)


def wanted(argv: Sequence[str], only: Sequence[str]) -> bool:
    """Say whether a command was asked for."""
    return not only or any(word in argv for word in only)


def argvs(database: Mongo, rows: int) -> Iterator[list[str]]:
    """Yield each command; those that change something come last."""
    of = ["--tenant", TENANT]
    said = ["--by", "bench", "--why", "measured"]
    middle = rows // 2
    (failed,) = database["trigger_effects"].find({"tenant_id": TENANT, "state": "failed"}, {"_id": 1}).limit(1)
    yield ["stats", *of]
    for state in ("", "pending", "claimed", "paused", "failed", "done"):
        yield ["effects", "list", *of, *(["--state", state] if state else [])]
    yield ["effects", "list", *of, "--subscription", "rule3"]
    yield ["effects", "show", *of, failed["_id"]]
    yield ["dead", "list"]
    yield ["dead", "list", *of, "--bot", "bot1", "--error-class", "KeyError"]
    yield ["dead", "list", *of, "--error-class", RARE]
    yield ["dead", "list", *of, "--since", "1h"]
    yield ["dead", "show", failed["_id"]]
    yield ["dead", "replay", *of, "--bot", "bot1", "--dry-run", *said]
    yield ["explain", *of, "event", str(middle)]
    yield ["explain", *of, "card", "the-card"]
    yield ["explain", *of, "subscription", "rule3"]
    yield ["explain", *of, "run", failed["_id"]]
    yield ["paused"]
    yield ["metrics", "--once"]
    yield ["audit", *of, "--from", str(middle), "--to", str(middle + 9_999)]
    yield ["audit", *of]
    yield ["pause", "subscription", *of, "rule3", *said]
    yield ["resume", "subscription", *of, "rule3", *said]
    yield ["pause", "tenant", TENANT, *said]
    yield ["resume", "tenant", TENANT, *said]
    yield ["dead", "replay", *of, "--subscription", "rule4", "--error-class", "ValueError", "--rate", "100000", *said]
    yield ["dead", "discard", *of, "--error-class", RARE, "--rate", "100000", *said]


def measured(database: Mongo, argv: Sequence[str]) -> Took:
    """Run one command under the server's profiler."""
    database.command("profile", 0)
    database.drop_collection("system.profile")
    database.create_collection("system.profile", capped=True, size=_PROFILE_BYTES)
    database.command("profile", 2)
    began = time.monotonic()
    result = CliRunner().invoke(command_line, list(argv), prog_name="outbox")
    seconds = time.monotonic() - began
    database.command("profile", 0)
    noted = [one for one in database["system.profile"].find() if not one["ns"].endswith("system.profile")]
    if result.exit_code not in {0, 1}:
        print(f"{' '.join(argv)}: {result.stderr or result.exception!r}", file=sys.stderr)
    plans = Counter(str(one["planSummary"]) for one in noted if one.get("planSummary") and not _read_all_of_few(one))
    worst = max(noted, key=lambda one: one.get("docsExamined", 0) + one.get("keysExamined", 0), default={})
    return Took(
        command=" ".join(argv),
        exit_code=result.exit_code,
        seconds=round(seconds, 3),
        commands=len(noted),
        most_keys=int(worst.get("keysExamined", 0)),
        most_documents=int(worst.get("docsExamined", 0)),
        returned=int(worst.get("nreturned", 0) or worst.get("nModified", 0)),
        plans=tuple(plan for plan, _ in plans.most_common()),
        whole_collections=tuple(sorted({one["ns"] for one in noted if _read_all_of_many(one)})),
    )


def _read_all_of_few(one: dict[str, Any]) -> bool:
    """A few documents that are read whole by design, such as the steps of the schema and the pauses, are no scan."""
    return "COLLSCAN" in str(one.get("planSummary", "")) and one.get("docsExamined", 0) <= FEW


def _read_all_of_many(one: dict[str, Any]) -> bool:
    return "COLLSCAN" in str(one.get("planSummary", "")) and not _read_all_of_few(one)


def table(took: Sequence[Took]) -> str:
    """Return what was measured as a table of Markdown."""
    lines = [
        "| command | seconds | store commands | most keys, documents read by one | its answer | plans |",
        "|---|---:|---:|---:|---:|---|",
    ]
    for one in took:
        plans = "; ".join(one.plans[:4])
        lines.append(
            f"| `outbox {one.command}` | {one.seconds:.2f} | {one.commands} | "
            f"{one.most_keys:,}, {one.most_documents:,} | {one.returned:,} | {plans} |"
        )
    return "\n".join(lines)


def seed(outbox: Outbox, database: Mongo, rows: int) -> None:
    """Make a tenant whose events were all drained, each of which one rule matched, with rows in every state."""
    outbox.ensure_schema()
    store = outbox.tenant(TENANT)
    for number in range(RULES):
        outbox.subscribe(TENANT, f"rule{number}", f"bot{number % BOTS}", actions=[f"a{number}"])
        enable_subscription(store, f"rule{number}")
    rules = store.subscriptions.remember(store.subscriptions.enabled())
    now = store.log.head().now
    for start in range(0, rows, AT_ONCE):
        seqs = range(start + 1, min(start + AT_ONCE, rows) + 1)
        database["board_events"].insert_many([_event(seq, now) for seq in seqs], ordered=False)
        database["trigger_effects"].insert_many([_row(seq, now, rows) for seq in seqs], ordered=False)
        database["drain_journal"].insert_many(
            [_entry(seq, min(seq + BATCH - 1, rows), rules, now) for seq in seqs[::BATCH]], ordered=False
        )
    last = rows - (rows - 1) % BATCH
    database["event_sequences"].replace_one(
        {"_id": TENANT}, {"_id": TENANT, "tenant_id": TENANT, "last_seq": rows, "undrained": False}, upsert=True
    )
    cursor = {"_id": TENANT, "tenant_id": TENANT, "seq": rows, "rev": 1, "entry_id": f"n{last}", "updated_at": now}
    database["trigger_cursors"].replace_one({"_id": TENANT}, cursor, upsert=True)
    if rows > RULES:
        database["board_cards"].insert_one(
            {"_id": f"{TENANT}|the-card", "tenant_id": TENANT, "card_id": "the-card", "board": "b", "state": "todo"}
        )


def _attributes(seq: int) -> Attributes:
    if seq % CARD_EVERY == 0:
        return Attributes(source="board", type="card", action=f"a{seq % RULES}", subject="the-card")
    return Attributes(source="app", type="order", action=f"a{seq % RULES}", subject=f"order-{seq}")


def _event(seq: int, now: datetime) -> dict[str, Any]:
    event_id = f"e{seq:08d}"
    return {
        "_id": f"{TENANT}|{event_id}",
        "tenant_id": TENANT,
        "seq": seq,
        "event_id": event_id,
        **_attributes(seq).document(),
        "data": {"number": seq},
        "trace": {},
        "occurred_at": None,
        "recorded_at": now,
    }


def _row(seq: int, now: datetime, rows: int) -> dict[str, Any]:
    rule = seq % RULES
    effect = NewEffect(
        tenant_id=TENANT,
        seq=seq,
        event_id=f"e{seq:08d}",
        kind=LAUNCH,
        attributes=_attributes(seq),
        sub_id=f"rule{rule}",
        bot_id=f"bot{rule % BOTS}",
    )
    document = effect_document(effect, now)
    state = STATES[(seq // RULES) % len(STATES)]
    document |= {"state": state, "claims": 1, "claimed_by": "worker", "claim_id": f"c{seq // BATCH}"}
    parked_at = now - timedelta(milliseconds=10 * (rows - seq))
    match state:
        case "done":
            document |= {"outcome": "delivered", "done_at": now}
        case "failed":
            error_class = RARE if seq % RARE_EVERY == RARE_FIRST else ERRORS[seq % len(ERRORS)]
            document |= {"attempts": 5, "error_class": error_class, "last_error": f"{error_class}: it did"}
            document |= {"updated_at": parked_at}
        case "claimed":
            document |= {"not_before": now + timedelta(hours=1)}
        case _:
            pass
    return document


def _entry(first: int, last: int, rules: str, now: datetime) -> dict[str, Any]:
    return {
        "_id": f"{TENANT}|n{first}",
        "tenant_id": TENANT,
        "entry_id": f"n{first}",
        "follows": f"n{first - BATCH}" if first > 1 else "",
        "first_seq": first,
        "last_seq": last,
        "rows": last - first + 1,
        "skips": [],
        "drained_at": now,
        "rules": rules,
    }


if __name__ == "__main__":
    main()
