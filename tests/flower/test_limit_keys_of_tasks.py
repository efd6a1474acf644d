"""A task's page shows its keys and costs, and the limit that it waits for. A key stays text."""

import pytest

from outbox_core import DurableTask, Limit
from tests.flower.pages import PAGE
from tests.waiting import wait_until

pytestmark = [pytest.mark.quick, pytest.mark.promise("O13"), pytest.mark.usefixtures("own_limits")]


def test_the_page_of_a_parked_call_names_its_limit_key_and_cost(app, kit, client):
    limit = Limit("hosts", rate_limit="1/s", per_key=True).using(key=str, cost=600)

    @app.task(name="fetch", base=DurableTask, limit=limit, shared=False)
    def fetch(host):
        return host

    fetch.delay("<b>host</b>")
    fetch.apply_async(["<b>host</b>"], task_id="one")
    kit.drain_and_run_all()
    page = client.get(PAGE).text
    assert "<b>host" not in page
    assert "hosts: key &#x27;&lt;b&gt;host&lt;/b&gt;&#x27;, cost 600" in page
    assert "<code>outbox limits set hosts --key &#x27;&lt;b&gt;host&lt;/b&gt;&#x27;</code>" in page


def test_the_pages_of_limits_count_the_calls_in_progress(app, kit, client):
    limit = Limit("imports", concurrency=2, per_key=True, until="finished").using(key=str)

    @app.task(name="load", base=DurableTask, bind=True, limit=limit, shared=False)
    def load(self, _customer):
        self.step.wait_for("go")

    for _ in range(5):
        load.delay("acme")
    kit.drain_and_run_all()
    page = client.get("/outbox/limit?name=imports").text
    assert "<dt>In progress</dt><dd>2</dd>" in page
    assert '<td data-label="In progress">2</td>' in page
    assert '<td data-label="Waiting">3</td>' in page
    wait_until(lambda: "<th>In progress</th>" in client.get("/outbox/limits").text, 30, "the counts")
