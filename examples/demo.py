"""End-to-end demo: `make demo`, or `python -m examples.demo`.

Starts a private stack with `outbox dev`, creates eleven subscriptions, ingests GitHub deliveries and changes two
boards. Prints the outcomes once all effects have settled, and exits with 0 only if they are as expected.

    DEMO_INPUT=FILE  use your own deliveries, in the format of `outbox ingest`
    DEMO=stay        keep the stack running afterwards, until Ctrl-C
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter, defaultdict
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from examples.demo_board import CARDS, GO, PROJECTIONS, USER_MOVES, change_boards, check_boards
from examples.demo_cli import OUTBOX, DemoError, command, on_stop_signal, running
from examples.demo_target import Target
from outbox_core import InvalidInputError, Outbox, OutboxError

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

TENANT = "demo"
DEFAULT_INPUT = Path(__file__).with_name("github_deliveries.jsonl")
TIMEOUT_S = 90
TABLE_ROW = "{:<12}  {:<25}  {:>7}  {:>8}  {:>7}  {:>6}  {}"

# Short intervals, so that retries happen within seconds.
SETTINGS = {
    "OUTBOX_BOTS": "examples.bots,examples.projectors",
    "OUTBOX_DRAIN_TICK": "1s",
    "OUTBOX_SWEEP_TICK": "1s",
    "OUTBOX_BACKOFF_BASE": "500ms",
}


class Expected(NamedTuple):
    """What a subscription demonstrates, the outcome of its effects, and their number if the input does not set it."""

    shows: str
    outcome: str = "delivered"
    effects: int | None = None


EXPECTED = {
    "bugs": Expected("a label"),
    "merged": Expected("a state"),
    "opened": Expected("type and action"),
    "labeled": Expected("fails, is retried"),
    "closed": Expected("waits for its target"),
    "comments": Expected("rejected by its target", "failed"),
    "paused": Expected("disabled while queued", "subscription_disabled"),
    "obsolete": Expected("removed while queued", "subscription_not_found"),
    "titles": Expected("labels by a card's title", effects=CARDS),
    "one-shot": Expected("consumes a one-shot label", effects=2),
    "moves": Expected("only moves by users", effects=USER_MOVES),
    "(projection)": Expected("a bound board's moves", effects=PROJECTIONS),
}


def subscribe(outbox: Outbox, target: Target) -> None:
    later = {"url": target.url("/later"), "every_seconds": 1}
    never = {"url": target.url("/never"), "every_seconds": 1}
    outbox.subscribe(TENANT, "bugs", "file-it", types=["issues"], labels=["bug"], vars={"folder": "bugs"})
    outbox.subscribe(TENANT, "merged", "file-it", subject_states=["merged"], vars={"folder": "merged"})
    outbox.subscribe(TENANT, "opened", "print-it", sources=["board"], actions=["opened"])
    outbox.subscribe(TENANT, "labeled", "call-back", actions=["labeled"], vars={"url": target.url("/flaky")})
    outbox.subscribe(TENANT, "closed", "wait-for-target", actions=["closed"], vars=later)
    outbox.subscribe(TENANT, "comments", "call-back", types=["issue_comment"], vars={"url": target.url("/gone")})
    outbox.subscribe(TENANT, "paused", "wait-for-target", types=["issues"], vars=never)
    outbox.subscribe(TENANT, "obsolete", "wait-for-target", types=["pull_request"], vars=never)

    cards: dict[str, Any] = {"sources": ["board"], "types": ["card"]}
    one_shot: dict[str, Any] = {**cards, "labels": [GO], "consume_labels": [GO]}
    words = {"pump": "hardware"}
    outbox.subscribe(TENANT, "titles", "label-by-title", actions=["created"], vars={"words": words}, **cards)
    outbox.subscribe(TENANT, "one-shot", "file-it", actions=["labeled"], vars={"folder": "one-shots"}, **one_shot)
    outbox.subscribe(TENANT, "moves", "print-it", actions=["moved"], **cards)


def run_scenario(outbox: Outbox, target: Target, source: Path) -> bool:
    """Produce the events, wait for their effects, and return whether the results are as expected."""
    subscribe(outbox, target)
    ingested = command("ingest", "--tenant", TENANT, str(source.absolute()))
    print(f"{ingested['taken']} deliveries became events, {ingested['known']} were duplicates,", end=" ")
    print(f"{sum(ingested['ignored'].values())} concern no card: {format_counts(ingested['ignored'])}\n")
    change_boards(outbox.boards(TENANT), target)

    stats = wait_for_zero("undrained")
    # The effects of these two subscriptions are still queued, because their target never comes up.
    command("subscriptions", "disable", "--tenant", TENANT, "paused")
    command("subscriptions", "remove", "--tenant", TENANT, "obsolete")
    target.bring_up()
    if not stats["undrained"]:
        stats = wait_for_zero("undrained", "live")

    problems = check_effects(allow_unmatched=source != DEFAULT_INPUT)
    for reason, count in sorted(outbox.audit(TENANT).numbers.items()):
        if reason not in {"matched", "unmatched"}:
            print(f"{count} skipped by the drain, {reason}")
    if not check_boards(outbox, TENANT, target):
        problems.append("the boards are not in the expected state")
    if stats["undrained"] or stats["live"]:
        problems.insert(0, f"{stats['undrained']} events undrained, {stats['live']} effects live after {TIMEOUT_S} s")
    if problems:
        print(f"\nNOT as expected: {'; '.join(problems)}")
    else:
        print(f"\nall {stats['last_seq']} events and {sum(stats['rows'].values())} effects are settled as expected")
    return not problems


def wait_for_zero(*counters: str) -> dict[str, Any]:
    """Print progress until these counters of `outbox stats` are zero or the wait times out. Return the last stats."""
    deadline = time.monotonic() + TIMEOUT_S
    previous = ""
    while True:
        stats = command("stats", "--tenant", TENANT)
        done = sum(count for state, count in stats["rows"].items() if state.startswith("done"))
        line = (
            f"  drained {stats['drained_seq']} of {stats['last_seq']} events; "
            f"{stats['live']} effects live, {done} done, {stats['rows'].get('failed', 0)} failed"
        )
        if line != previous:
            print(line, flush=True)
            previous = line
        if not any(stats[name] for name in counters) or time.monotonic() > deadline:
            return stats
        time.sleep(0.3)


def list_effects() -> Iterator[dict[str, Any]]:
    after: str | None = ""
    while after is not None:
        page = command("effects", "list", "--tenant", TENANT, "--limit", "10000", "--after", after)
        yield from page["effects"]
        after = page["next_after"]


def check_effects(*, allow_unmatched: bool) -> list[str]:
    """Print the outcomes by subscription and return the differences from EXPECTED."""
    outcomes: dict[str, Counter[str]] = defaultdict(Counter)
    failed_attempts: Counter[str] = Counter()
    reasons: Counter[str] = Counter()
    for effect in list_effects():
        name = effect["sub_id"] or f"({effect['kind']})"
        outcome = effect["outcome"] if effect["state"] == "done" else effect["state"]
        outcomes[name][outcome] += 1
        failed_attempts[name] += effect["attempts"]
        if outcome != "delivered":
            reasons[f"failed, {effect['last_error']}" if outcome == "failed" else f"dropped, {outcome}"] += 1

    problems = [f"unexpected effects of {name}" for name in outcomes if name not in EXPECTED]
    print("\n" + TABLE_ROW.format("subscription", "shows", "matched", "launched", "dropped", "failed", "result"))
    for name, expected in EXPECTED.items():
        counts = outcomes[name]
        total, launched, failed = counts.total(), counts["delivered"], counts["failed"]
        ok = counts[expected.outcome] == total and expected.effects in {None, total} and (total > 0 or allow_unmatched)
        if name == "labeled":  # Each effect fails once before it is delivered.
            ok = ok and failed_attempts[name] == total
        if not ok:
            problems.append(f"{name} has {format_counts(counts) or 'no effects'}, expected {expected.outcome}")
        result = "ok" if ok else f"not {expected.outcome}"
        print(TABLE_ROW.format(name, expected.shows, total, launched, total - launched - failed, failed, result))
    print()
    for reason, count in sorted(reasons.items()):
        print(count, *reason.split())
    return problems


def format_counts(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{count} {name}" for name, count in sorted(counts.items()))


def check_input(source: Path) -> None:
    """Ingest the file into an in-memory outbox, to reject invalid input before any server starts."""
    location = str(source)
    try:
        text = source.read_text(encoding="utf-8-sig")
        is_array = text.lstrip().startswith("[")
        with closing(Outbox.local()) as outbox:
            for number, line in enumerate(map(json.dumps, json.loads(text)) if is_array else text.split("\n"), 1):
                location = f"{source}, {'item' if is_array else 'line'} {number}"
                if line.strip():
                    item = json.loads(line)
                    headers = {"X-GitHub-Event": item["event"], "X-GitHub-Delivery": item["delivery"]}
                    outbox.ingest_github(TENANT, headers, str(item.get("body") or json.dumps(item["payload"])).encode())
    except OSError as error:
        raise DemoError(f"{source} cannot be read: {error.strerror}") from None
    except (KeyError, TypeError):
        raise DemoError(f"{location}: expected an object with event, delivery and payload") from None
    except (ValueError, RecursionError, InvalidInputError) as error:
        raise DemoError(f"{location}: invalid delivery: {error}") from None


def run_stack(folder: Path, source: Path, *, stay: bool) -> bool:
    """Run the scenario on a private stack and return whether it passed."""
    started = time.monotonic()
    os.environ["TMPDIR"] = str(folder)  # A killed worker leaves temporary files behind.
    with (
        Target() as target,
        (folder / "dev.log").open("w+") as log,
        running("dev", "--folder", str(folder), log=log) as (dev, stack),
    ):
        os.environ.update(stack["environment"])
        print(f"The stack runs after {time.monotonic() - started:.1f} s; Flower: {stack['flower_url']}\n", flush=True)
        with closing(Outbox.from_settings()) as outbox:
            passed = run_scenario(outbox, target, source)
        print(f"Finished in {time.monotonic() - started:.1f} s.", flush=True)
        if stay:
            with suppress(KeyboardInterrupt):
                print(f"\nFlower's Outbox tab is at {stack['flower_url']}outbox\nTo inspect the results, run:\n")
                for name in ("OUTBOX_MONGO_URL", "OUTBOX_BROKER_URL"):
                    print(f"export {name}='{os.environ[name]}'")
                print(f"{OUTBOX} effects list --tenant {TENANT}\n\nPress Ctrl-C to stop.", flush=True)
                code = dev.wait()
                raise DemoError(f"outbox dev exited with code {code}")
    return passed


def report(message: object) -> None:
    print("demo:", *str(message).split(), file=sys.stderr)


def main() -> int:
    source, mode = Path(os.environ.get("DEMO_INPUT") or DEFAULT_INPUT), os.environ.get("DEMO", "")
    if mode not in {"", "stay"}:
        report(f"DEMO={mode} is invalid; DEMO=stay keeps everything running afterwards")
        return 2
    for name in [name for name in os.environ if name.startswith(("OUTBOX_", "CELERY_", "FLOWER_"))]:
        del os.environ[name]  # The demo must never reach the caller's deployment.
    os.environ.update(SETTINGS)

    folder, code = None, 1
    try:
        check_input(source)
        folder = Path(tempfile.mkdtemp(prefix="outbox-demo-"))
        code = 0 if run_stack(folder, source, stay=mode == "stay") else 1
    except KeyboardInterrupt:
        code = 128 + signal.SIGINT
        report("stopped")
    except BrokenPipeError:
        code = 128 + signal.SIGPIPE
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # Discard the buffered output.
    except (DemoError, OutboxError) as error:
        code = 1 if folder else 2
        report(error)
    finally:
        if folder and code == 1:
            report(f"the logs are in {folder}")
        elif folder:
            with on_stop_signal(lambda *_: None):
                shutil.rmtree(folder, ignore_errors=True)
    return code


if __name__ == "__main__":
    with on_stop_signal(signal.default_int_handler):
        sys.exit(main())
