"""What the demo does and prints, in order."""

from __future__ import annotations

import time
from collections import Counter
from typing import TYPE_CHECKING, Any

from redis import Redis

from examples.demo.app import ACTIONS, TENANT, app, charge, client, database, deploy, outbox
from examples.demo.ledger import Ledger
from outbox_core import Ignored

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from examples.demo.deliveries import Delivery
    from outbox_core.dev import Process

GITHUB_TENANT = "github"
CARD = "release"
ORDERS = 20
TIMEOUT_S = 150

ledger = Ledger(database["ledger"])
boards = outbox.boards(TENANT)


def run(deliveries: Sequence[Delivery], second_worker: Process) -> bool:
    """Return whether all work was done exactly once."""
    database.create_collection("ledger")
    boards.create_board("team", ["todo", "done"])
    outbox.subscribe(
        TENANT, "deploys", deploy, args_var="event", sources=["board"], labels=["go"], consume_labels=["go"]
    )
    print("Two workers, beat and Flower are running, with default settings.")
    try:
        receive(deliveries)
        fire_one_shot()
        roll_back()
        crash(second_worker)
        delete_card()
        recover()
    except TimeoutError:
        ledger.report()
        raise
    print("\nThe tasks' own ledger:\n")
    return ledger.report()


def receive(deliveries: Sequence[Delivery]) -> None:
    print("\n1. GitHub deliveries start tasks.")
    counts = Counter[str]()
    for delivery in deliveries:
        result = outbox.ingest_github(GITHUB_TENANT, *delivery, verified=True)  # They come from a local file.
        if isinstance(result, Ignored):
            counts["ignored"] += 1
            continue
        counts["new" if result.fresh else "duplicate"] += 1
        if result.fresh and needs_notification(result.event_id):
            ledger.expected["notifications"].add(result.event_id)
            wait_for("notifications")  # The next delivery may delete the issue.
    print(f"   Deliveries: {counts['new']} new, {counts['duplicate']} sent twice, {counts['ignored']} of other kinds.")
    print(
        f"   Tasks that ran because something was opened, reviewed or closed: {ledger.done('notifications').total()}."
    )


def needs_notification(event_id: str) -> bool:
    """A change to an issue that has been deleted starts nothing."""
    explanation: Any = outbox.explain(GITHUB_TENANT, event=event_id)
    event = explanation.event.attributes
    if event.concerns_card and outbox.boards(GITHUB_TENANT).card(event.subject).deleted_at:
        return False
    return event.action.lower() in ACTIONS


def fire_one_shot() -> None:
    print("\n2. A one-shot fires once.")
    ledger.expected["one-shots"].add(CARD)
    boards.create_card("team", "Release the shop", card_id=CARD)
    boards.label_card(CARD, add=["go"])
    boards.label_card(CARD, add=["urgent"])
    boards.move_card(CARD, "done")
    print('   A card gets the label "go", which starts a task. Then it is labelled "urgent" and moved.')
    wait_for("one-shots")
    wait_until(is_idle, "the card's events")
    print(
        f"   Runs of the task: {ledger.done('one-shots').total()}. Labels left: {', '.join(boards.card(CARD).labels)}."
    )


def place_order(order: str, *, commit: bool) -> None:
    with client.start_session() as session, session.start_transaction():
        database["orders"].insert_one({"_id": order}, session=session)
        charge.apply_async((order,), tenant=TENANT, session=session)
        outbox.publish("order.placed", subject=order, tenant=TENANT, session=session)
        if not commit:
            session.abort_transaction()
            return
    ledger.expected["payments"].add(order)
    ledger.expected["receipts"].add(order)


def roll_back() -> None:
    print("\n3. A rollback starts nothing.")
    print("   Each order's transaction calls a payment task, and publishes an event that sends a receipt.")
    place_order("rolled back", commit=False)
    place_order("committed", commit=True)
    wait_for("payments", "receipts")
    for order in ("rolled back", "committed"):
        print(f"   Tasks that ran for an order that was {order}: {database['ledger'].count_documents({'key': order})}.")


def crash(worker: Process) -> None:
    print("\n4. A worker is killed, and the broker is emptied.")
    for number in range(ORDERS):
        place_order(f"order-{number}", commit=True)

    wait_until(lambda: is_paying(worker), "a payment on the second worker")
    worker.kill()
    with Redis.from_url(app.conf.broker_url) as broker:
        broker.flushall()
    unfinished = len(ledger.expected["payments"]) - len(ledger.done("payments"))
    print(f"   {ORDERS} more orders were placed, and {unfinished} payments were unfinished at kill -9 and FLUSHALL.")


def is_paying(worker: Process) -> bool:
    """Return whether a worker has an unfinished payment, and the outcome of every finished payment is stored."""
    stored = list(outbox.find_tasks(tenant=TENANT, name=charge.name, state="succeeded"))
    started = set(database["starts"].distinct("order", {"worker": worker.name}))
    paid = ledger.done("payments")
    return len(stored) == len(paid) and bool(started - paid.keys())


def delete_card() -> None:
    print("\n5. A second process observes a deletion.")
    ledger.expected["deletions"].add(CARD)
    boards.delete_card(CARD)
    wait_for("deletions")
    for entry in database["ledger"].find({"kind": "deletions"}):
        print(f"   The demo deleted the card, and process {entry['process']} read that from its durable cursor.")


def recover() -> None:
    print("\n6. The other worker finishes the work.")
    lease_s = outbox.settings.limits.effect_lease.total_seconds()
    print(f"   The killed worker's claims are leased for {lease_s:.0f} s. Then the other worker takes them.")
    wait_for("payments", "receipts")
    wait_until(is_idle, "the last tasks")
    restarted = database["starts"].count_documents({}) - len(ledger.expected["payments"])
    print(f"   Payments that were interrupted and started again: {restarted}.")


def is_idle() -> bool:
    """Return whether every event has been matched, and no work is left that could still add to the ledger."""
    if outbox.overview().undrained_tenants:
        return False
    return not any(outbox.find_tasks(kind="all", state="waiting,running,scheduled,retrying"))


def wait_for(*kinds: str) -> None:
    wait_until(lambda: all(map(ledger.has_all, kinds)), " and ".join(kinds))


def wait_until(condition: Callable[[], bool], what: str) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"still waiting for {what} after {TIMEOUT_S} s")
        time.sleep(0.05)
