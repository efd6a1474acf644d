"""The commands of the Kubernetes guide work on a real control plane."""

import base64
import json
import re
import shutil

import pytest
from ruamel.yaml import YAML

from outbox_core.dev import Supervisor
from tests.acceptance.stack import ROOT
from tests.deploy.control_plane import MISSING_TAG, PROGRAMS, Cluster, control_plane, image

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(not all(map(shutil.which, PROGRAMS)), reason=f"needs {', '.join(PROGRAMS)}"),
]
GUIDE = (ROOT / "docs/how-to/containers.md").read_text("utf-8").partition("\n## Kubernetes\n")[2]
BLOCKS = re.findall(r"```sh\n(.*?)```", re.sub(r"(-n|namespace) outbox\b", r"\1 $NAMESPACE", GUIDE), re.DOTALL)
CREATE_NAMESPACE, WRITE_SECRETS, RELEASE, WAIT, RESTART, DRAIN = BLOCKS
(REPLICAS,) = re.findall(r"```yaml\n(replicas:.*?)```", GUIDE, re.DOTALL)
MANIFESTS = "compose/kubernetes"
KUSTOMIZATION = f"{MANIFESTS}/kustomization.yaml"
KEDA = """
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: scaledobjects.keda.sh}
spec:
  group: keda.sh
  scope: Namespaced
  names: {kind: ScaledObject, plural: scaledobjects}
  versions:
    - name: v1alpha1
      served: true
      storage: true
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
"""


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    with control_plane(tmp_path_factory.mktemp("kubernetes")) as started:
        yield started


@pytest.fixture
def prepared(servers, tmp_path):
    """A cluster with the namespace and the secrets."""
    shutil.copytree(ROOT / MANIFESTS, tmp_path / MANIFESTS)
    for user in ("admin", "worker", "monitor"):
        (tmp_path / f"{user}.env").write_text("OUTBOX_MONGO_URL=first\n")
    (tmp_path / "flower.env").write_text("FLOWER_BASIC_AUTH=user:password\n")
    with Supervisor() as supervisor:
        cluster = Cluster(*servers, tmp_path, supervisor)
        edit(cluster, KUSTOMIZATION, "namespace: outbox", f"namespace: {cluster.namespace}")
        cluster.shell(CREATE_NAMESPACE + WRITE_SECRETS)
        cluster.shell("kubectl label namespace $NAMESPACE pod-security.kubernetes.io/enforce=restricted")
        yield cluster


@pytest.fixture
def cluster(prepared):
    """A cluster without KEDA."""
    (prepared.folder / MANIFESTS / "scaling.yaml").unlink()
    edit(prepared, KUSTOMIZATION, r", scaling.yaml]\n", f"]\n{REPLICAS}")
    return prepared


@pytest.fixture
def keda(prepared):
    """A cluster that stores KEDA's objects. test_manifests.py validates their fields."""
    (prepared.folder / "keda.yaml").write_text(KEDA)
    prepared.shell("kubectl apply -f keda.yaml")
    prepared.run_until(lambda: prepared.api.get("/apis/keda.sh/v1alpha1").is_success, "KEDA's API")
    yield prepared
    prepared.shell("kubectl delete -f keda.yaml")


def edit(cluster, name, pattern, replacement):
    file = cluster.folder / name
    text, changes = re.subn(pattern, replacement, file.read_text())
    assert changes == 1
    file.write_text(text)


def set_image(cluster, reference):
    name, tag = reference.rsplit(":", 1)
    edit(cluster, KUSTOMIZATION, r"newName: [^}]+", f'newName: "{name}", newTag: "{tag}"')


def jobs(cluster):
    return cluster.list("jobs", "batch/v1")


def job_images(cluster):
    return sorted(image(job["spec"]["template"]) for job in jobs(cluster))


def uids(objects):
    return {one["metadata"]["uid"] for one in objects}


def wait_for_budget(cluster, **expected):
    def reached():
        (budget,) = cluster.list("poddisruptionbudgets", "policy/v1")
        return expected.items() <= budget["status"].items()

    cluster.run_until(reached, f"a budget with {expected}")


def assert_drains(cluster):
    drained = cluster.nodes[0]
    assert drained in {pod["spec"].get("nodeName") for pod in cluster.list("pods", app="outbox-worker")}
    cluster.shell(DRAIN)
    assert drained not in {pod["spec"].get("nodeName") for pod in cluster.list("pods", app="outbox-worker")}


def test_a_release_or_rollback_replaces_an_unfinished_job(cluster):
    edit(cluster, KUSTOMIZATION, "worker.yaml", "worker.yaml, ticks.yaml")
    set_image(cluster, f"shop:{MISSING_TAG}")
    cluster.shell(RELEASE)
    for reference in ("shop:V1_rc.1", "registry.example:5000/other:V1_rc.1", "shop:V1_rc.1"):
        set_image(cluster, reference)
        cluster.shell(RELEASE + WAIT)
        assert job_images(cluster) == [reference]
        cluster.run_until(lambda only=reference: set(map(image, cluster.list("pods"))) == {only}, reference)


def test_a_release_deletes_the_job_of_0_5_0(cluster):
    schema = f"{MANIFESTS}/schema.yaml"
    edit(cluster, schema, r"(?s)\n  labels:.*?\nspec:", "\nspec:")
    cluster.shell(RELEASE)
    assert [job["metadata"]["name"] for job in jobs(cluster)] == ["outbox-schema"]
    shutil.copy(ROOT / schema, cluster.folder / schema)
    set_image(cluster, "shop:2")
    cluster.shell(RELEASE)
    assert job_images(cluster) == ["shop:2"]


def test_corrected_settings_and_secrets_reach_a_failed_job_and_every_pod(cluster):
    cluster.shell(RELEASE + WAIT)
    earlier = uids(cluster.list("pods"))
    name = jobs(cluster)[0]["metadata"]["name"]
    deadline = json.dumps({"spec": {"activeDeadlineSeconds": 1}})
    cluster.shell(f"kubectl -n $NAMESPACE patch job {name} -p '{deadline}'")
    cluster.shell(f"kubectl -n $NAMESPACE wait job {name} --for=condition=Failed --timeout=3m")

    edit(cluster, f"{MANIFESTS}/settings.yaml", "examples.shop.tasks", "shop")
    edit(cluster, "admin.env", "first", "second")
    cluster.shell(WRITE_SECRETS + RELEASE + RESTART + WAIT)

    cluster.run_until(lambda: not earlier & uids(cluster.list("pods")), "new pods")
    cluster.run_until(lambda: jobs(cluster)[0]["status"].get("active"), "another run of the job")
    (settings,) = cluster.list("configmaps")
    assert settings["data"]["CELERY_APP"] == "shop"
    secrets = {one["metadata"]["name"]: one["data"] for one in cluster.list("secrets")}
    assert base64.b64decode(secrets["outbox-admin"]["OUTBOX_MONGO_URL"]) == b"second"


def test_keda_selects_the_namespace_and_keeps_its_replicas(keda):
    keda.shell(RELEASE + "kubectl -n $NAMESPACE scale deployment outbox-worker --replicas=3\n" + RELEASE + WAIT)
    (scaler,) = keda.list("scaledobjects", "keda.sh/v1alpha1")
    assert f'namespace="{keda.namespace}"' in scaler["spec"]["triggers"][0]["metadata"]["query"]
    assert len(keda.list("pods", app="outbox-worker")) == 3


def test_an_overlay_patches_the_names_of_0_5_0_and_needs_only_apply(keda):
    shutil.copy(ROOT / KUSTOMIZATION, keda.folder / KUSTOMIZATION)
    pod = {"imagePullSecrets": [{"name": "registry"}]}
    metadata = {"name": "outbox-schema", "namespace": "outbox"}
    merge = {"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, "spec": {"template": {"spec": pod}}}
    annotate = [{"op": "add", "path": "/metadata/annotations", "value": {"team": "shop"}}]
    overlay = {
        "resources": [f"../{MANIFESTS}"],
        "namespace": keda.namespace,
        "replacements": YAML(typ="safe").load(ROOT / KUSTOMIZATION)["replacements"],
        "patches": [{"patch": json.dumps(merge)}, {"patch": json.dumps(annotate), "target": metadata}],
    }
    (keda.folder / "overlay").mkdir()
    for change in ({"newTag": "2"}, {"newTag": "3"}, {"newName": "other", "newTag": "3"}, {"newTag": "2"}):
        overlay["images"] = [{"name": "shop-outbox", **change}]
        (keda.folder / "overlay/kustomization.yaml").write_text(json.dumps(overlay))
        keda.shell("kubectl apply -k overlay")

    assert job_images(keda) == ["other:3", "shop-outbox:2", "shop-outbox:3"]
    for job in jobs(keda):
        assert job["metadata"]["annotations"]["team"] == "shop"
        assert job["spec"]["template"]["spec"]["imagePullSecrets"] == pod["imagePullSecrets"]
    (scaler,) = keda.list("scaledobjects", "keda.sh/v1alpha1")
    assert f'namespace="{keda.namespace}"' in scaler["spec"]["triggers"][0]["metadata"]["query"]


def test_a_drain_evicts_a_single_worker(cluster):
    edit(cluster, KUSTOMIZATION, r"count: \d+", "count: 1")
    cluster.shell(RELEASE + WAIT)
    wait_for_budget(cluster, currentHealthy=1, disruptionsAllowed=1)
    assert_drains(cluster)


def test_a_drain_evicts_workers_that_are_not_ready(cluster):
    cluster.shell(RELEASE + WAIT)
    cluster.probes_pass = False
    wait_for_budget(cluster, currentHealthy=0, desiredHealthy=1)
    assert_drains(cluster)


def test_a_drain_keeps_half_of_the_workers_and_ends_during_a_stalled_release(cluster):
    edit(cluster, KUSTOMIZATION, r"count: \d+", "count: 4")
    cluster.shell(RELEASE + WAIT)
    wait_for_budget(cluster, currentHealthy=4, disruptionsAllowed=2)
    set_image(cluster, f"shop:{MISSING_TAG}")
    cluster.shell(RELEASE)
    wait_for_budget(cluster, currentHealthy=3, disruptionsAllowed=1)
    assert_drains(cluster)
