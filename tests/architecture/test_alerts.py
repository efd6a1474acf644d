"""The alert rules, the dashboard and their documents: each names what the exporter serves, and each alert fires."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import zipfile
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from ruamel.yaml import YAML

from outbox_core.engine.telemetry.meters import Alarm
from outbox_core.operations.metrics.prometheus import families
from outbox_core.telemetry.metrics import Overview, RelayBacklog

ROOT = Path(__file__).parents[2]
FOLDER = ROOT / "compose" / "prometheus"
RULES = FOLDER / "rules.yaml"
RECORDED = FOLDER / "rules_test.yaml"
DASHBOARD = ROOT / "compose" / "grafana" / "outbox.json"
RUNBOOK = (ROOT / "docs" / "runbook.md").read_text("utf-8")
METRICS = (ROOT / "docs" / "reference" / "metrics.md").read_text("utf-8")

OWN = {"outbox_up", "outbox_snapshot_age_seconds", "outbox_snapshot_seconds"}
"""What the exporter says of itself."""

NAME = re.compile(r"\boutbox_[a-z_]+")

pytestmark = pytest.mark.promise("O04")


def read(path: Path) -> Any:
    return YAML(typ="safe").load(path.read_text("utf-8"))


def alerts() -> list[dict[str, Any]]:
    (group,) = read(RULES)["groups"]
    rules: list[dict[str, Any]] = group["rules"]
    return rules


def served() -> set[str]:
    """The names of the series that the exporter serves, whatever there is to show."""
    suffixes = {"gauge": "", "counter": "_total", "histogram": "_bucket"}
    overview = Overview(now=datetime.now(UTC), relay=RelayBacklog())
    return OWN | {family.name + suffixes[family.type] for family in families(overview)}


ALERTS = [rule["alert"] for rule in alerts()]


def test_alerts_use_only_exported_metrics() -> None:
    for rule in alerts():
        assert set(NAME.findall(rule["expr"])) <= served(), rule["alert"]


def test_each_alarm_has_an_alert() -> None:
    """Of what is parked, and of a consumer that stopped, the store itself holds the figure that alerts go by."""
    named = set(re.findall(r'outbox_alarms\{alarm="(\w+)"\}', RULES.read_text("utf-8")))
    by_figure = {Alarm.DEAD_EVENT, Alarm.CONSUMER_DEAD_LETTER, Alarm.CONSUMER_STOPPED}
    assert named == set(Alarm) - by_figure
    for name in ('outbox_dead_letters{kind="event"}', 'outbox_dead_letters{kind!="event"}', "outbox_consumers_stopped"):
        assert name in RULES.read_text("utf-8")


def test_each_alert_has_its_place_in_the_runbook_and_the_reverse() -> None:
    sections = dict(re.findall(r"^### (Outbox\w+)\n(.*?)(?=^##|\Z)", RUNBOOK, re.MULTILINE | re.DOTALL))
    assert sorted(sections) == sorted(ALERTS)
    for rule in alerts():
        assert rule["annotations"]["runbook"] == f"docs/runbook.md#{rule['alert'].lower()}"


def test_each_metric_is_documented_and_none_that_is_not_served() -> None:
    shown = [line.split("|")[1].strip() for line in METRICS.splitlines() if line.startswith("| `outbox_")]
    names = [NAME.match(name.strip("`")) for name in shown]
    assert sorted(found[0] for found in names if found is not None) == sorted(served())


def test_the_dashboard_uses_exported_metrics() -> None:
    dashboard = json.loads(DASHBOARD.read_text("utf-8"))
    panels = [panel for panel in dashboard["panels"] if panel["type"] != "row"]
    asked = [target["expr"] for panel in panels for target in panel["targets"]]
    assert len(asked) >= len(panels) > 10
    for expr in asked:
        named = {re.sub(r"_seconds_count$", "_seconds_bucket", name) for name in NAME.findall(expr)}
        assert named, expr
        assert named <= served(), expr
        # Two exporters say the same: a panel must not add them up.
        assert len(re.findall(r"m(?:ax|in) without \(instance, pod\) \((?:rate\()?outbox_", expr)) == expr.count(
            "outbox_"
        )
    places = [(p["gridPos"]["x"], p["gridPos"]["y"]) for p in dashboard["panels"]]
    assert len(set(places)) == len(places), "two panels lie upon one another"
    assert len({panel["id"] for panel in dashboard["panels"]}) == len(dashboard["panels"])


def test_each_alert_has_a_case_that_fires_and_one_that_does_not() -> None:
    fires: set[str] = set()
    silent: set[str] = set()
    for case in read(RECORDED)["tests"]:
        for one in case["alert_rule_test"]:
            (fires if one["exp_alerts"] else silent).add(one["alertname"])
    assert fires == silent == set(ALERTS)


@pytest.fixture(scope="module")
def promtool() -> str:
    found = shutil.which("promtool")
    if found is None:
        why = "promtool is not installed; on Debian it comes with the package prometheus"
        if os.environ.get("OUTBOX_TEST_PROMTOOL") == "required":
            pytest.fail(why)
        pytest.skip(why)
    return found


def judged(promtool: str, folder: Path, rules: str) -> set[str]:
    """Return the alerts that these rules raise otherwise than the recorded series say."""
    (folder / "rules.yaml").write_text(rules, "utf-8")
    shutil.copy(RECORDED, folder)
    command = [promtool, "test", "rules", "rules_test.yaml"]
    done = subprocess.run(command, cwd=folder, capture_output=True, check=False, text=True, timeout=100)
    failed = set(re.findall(r"alertname: (\w+)", done.stdout + done.stderr))
    assert (done.returncode == 0) == (not failed), done.stdout + done.stderr
    return failed


@pytest.mark.long
def test_the_rules_are_valid_and_fire_on_the_recorded_series(promtool: str, tmp_path: Path) -> None:
    checked = subprocess.run([promtool, "check", "rules", str(RULES)], capture_output=True, check=False, text=True)
    assert checked.returncode == 0, checked.stdout + checked.stderr
    assert judged(promtool, tmp_path, RULES.read_text("utf-8")) == set()


@pytest.mark.long
@pytest.mark.parametrize("broken", ["vector(0) > 1", "vector(1)"], ids=["never", "always"])
def test_each_rule_that_never_or_always_fires_is_noticed(promtool: str, tmp_path: Path, broken: str) -> None:
    pattern = r"(- alert: \w+\n(?: +#.*\n)* +expr: )(?:>-\n(?: {10}.*\n)+|.*\n)"
    changed, times = re.subn(pattern, rf"\g<1>{broken}\n", RULES.read_text("utf-8"))
    assert times == len(ALERTS)
    assert judged(promtool, tmp_path, changed) == set(ALERTS)


@pytest.mark.long
def test_the_wheel_has_the_alerts_and_the_dashboard(tmp_path):
    command = [sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", str(tmp_path)]
    subprocess.run(command, cwd=ROOT, capture_output=True, check=True)
    with zipfile.ZipFile(next(tmp_path.glob("*.whl"))) as wheel:
        shared = {Path(name).name: wheel.read(name) for name in wheel.namelist() if "/share/effect-outbox/" in name}
    assert shared == {path.name: path.read_bytes() for path in (RULES, DASHBOARD)}


def test_the_documented_scrape_gives_the_labels_that_alerts_and_scaling_select():
    guide = (ROOT / "docs/how-to/containers.md").read_text("utf-8")
    (text,) = re.findall(r"```yaml\n(scrape_configs:.*?)```", guide, re.DOTALL)
    (scrape,) = YAML(typ="safe").load(text)["scrape_configs"]
    (in_compose,) = read(FOLDER / "prometheus.yml")["scrape_configs"]
    manifests = ROOT / "compose/kubernetes"
    _, service = YAML(typ="safe").load_all(manifests / "metrics.yaml")
    (job,) = set(re.findall(r'job="(\w+)"', RULES.read_text("utf-8")))
    assert job == scrape["job_name"] == in_compose["job_name"] == service["metadata"]["labels"]["job"]
    namespace = read(manifests / "kustomization.yaml")["namespace"]
    target = f"{service['metadata']['name']}.{namespace}:{service['spec']['ports'][0]['port']}"
    assert scrape["static_configs"] == [{"targets": [target], "labels": {"namespace": namespace}}]
    query = read(manifests / "scaling.yaml")["spec"]["triggers"][0]["metadata"]["query"]
    assert query.split('"')[:2] == ["sum(max by (queue) (outbox_wanted_processes{namespace=", namespace]


def test_alerts_and_panels_keep_deployments_apart():
    for rule in alerts():
        for labels in re.findall(r"\b(?:by|on) ?\((.*?)\)", rule["expr"]):
            assert "namespace" in labels, rule["alert"]
    dashboard = json.loads(DASHBOARD.read_text("utf-8"))
    assert "namespace" in {variable["name"] for variable in dashboard["templating"]["list"]}
    for panel in dashboard["panels"]:
        for target in panel.get("targets", ()):
            assert target["expr"].count('{namespace=~"$namespace"}') == target["expr"].count("outbox_")
