"""Listing and erasing events with the least privileges, and on shards."""

import pytest

pytestmark = [pytest.mark.long, pytest.mark.promise("E63")]

LIST = ("outbox", "events", "list", "--type=joined")
ERASE = ("outbox", "events", "erase", "--subject=ada", "--why=test", "--yes")


def publish_and_cancel(outbox):
    for tenant in ("a", "z"):
        outbox.subscribe(tenant, "s", "mail")
        outbox.publish("joined", {"name": "ada"}, subject="ada", tenant=tenant, event_id="e")
        outbox.drain_tenant(tenant)
        outbox.cancel(f"{tenant}|e|s", by="me", why="test")


def test_a_monitor_lists_events_and_only_an_eraser_erases_them(site, urls):
    publish_and_cancel(site.outbox)
    site.database.client.admin.command({"createUser": "eraser", "pwd": "secret", "roles": ["outbox-eraser"]})
    site.run(*ERASE, code=2, OUTBOX_MONGO_URL=urls["worker"])
    assert site.run(*LIST, OUTBOX_MONGO_URL=urls["monitor"]).stdout.count('{"name": "ada"}') == 2
    assert "2 events erased" in site.run(*ERASE, OUTBOX_MONGO_URL=urls["worker"].replace("worker:", "eraser:")).stdout


@pytest.mark.soak
@pytest.mark.usefixtures("shards")
def test_events_on_two_shards_are_listed_and_erased(site):
    site.run("outbox", "schema", "--shard")
    for name in ("outbox.board_events", "outbox.trigger_effects"):
        site.database.client.admin.command("split", name, middle={"tenant_id": "m"})
        site.database.client.admin.command("moveChunk", name, find={"tenant_id": "z"}, to="two")
    publish_and_cancel(site.outbox)
    assert "2 events erased" in site.run(*ERASE).stdout
    assert site.run(*LIST).stdout.count("(erased)  mail (cancelled)") == 2
