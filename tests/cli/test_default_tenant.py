"""Commands for one tenant use the tenant `default` unless another is given."""

import pytest

from tests.cli.commands import document, run, text

pytestmark = pytest.mark.usefixtures("named_database")


@pytest.mark.parametrize(
    "command",
    [
        "boards show absent",
        "cards show absent",
        "cards archive absent",
        "consumers show absent",
        "explain event absent",
        "explain subscription absent",
        "pause consumer --why test",
        "schedules remove absent",
        "subscriptions disable absent",
        "subscriptions enable absent",
        "tasks show absent --tenant default",
    ],
)
def test_not_found_names_the_tenant(command):
    code, _, error = run(*command.split())
    assert code == 1
    assert "tenant default" in error


def test_a_schedule_of_events_is_set_and_removed_in_the_default_tenant():
    assert document("schedules", "set", "nightly", "0 3 * * *")["schedule"]["tenant_id"] == "default"
    text("schedules", "set", "nightly", "0 3 * * *", "--tenant", "acme")
    text("schedules", "remove", "nightly")
    assert "nightly" not in text("schedules", "list")
    assert "nightly" in text("schedules", "list", "--tenant", "acme")


@pytest.mark.parametrize("option", ["--from", "--to"])
def test_an_audit_of_a_range_reads_the_default_tenant(option):
    (report,) = document("audit", option, "1")["tenants"]
    assert report["tenant_id"] == "default"


def test_a_subscription_that_is_added_without_a_tenant_is_managed_without_one():
    text("subscriptions", "add", "mail", "--bot", "mail", "--allow-unknown-bot")
    text("subscriptions", "add", "audit", "--bot", "audit", "--allow-unknown-bot", "--tenant", "*")

    def paused(*options):
        return {sub["id"]: sub["paused"] for sub in document("subscriptions", "list", *options)["subscriptions"]}

    assert paused("--tenant", "*") == {"audit": False}
    assert run("subscriptions", "remove", "mail", "--tenant", "*")[0] == 1
    for sub_id, tenant in {"mail": "default", "audit": "*"}.items():
        (pause,) = document("pause", "subscription", sub_id, "--why", "test")["paused"]
        assert pause["tenant_id"] == tenant
    assert paused() == {"mail": True, "audit": True}
    text("resume", "subscription", "mail")
    assert paused() == {"mail": False, "audit": True}
    text("subscriptions", "remove", "mail")
    assert paused() == {"audit": True}
