"""The Kubernetes manifests are valid, and their commands and Compose's run as processes."""

import json
import re
import sys
from functools import partial

import httpx
import pytest
from ruamel.yaml import YAML

from outbox_core.dev import EmbeddedMongo
from tests.acceptance.stack import ROOT
from tests.tasks.deployment import free_ports
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]
FOLDER = ROOT / "compose/kubernetes"
FILES = [FOLDER / name for name in YAML(typ="safe").load(FOLDER / "kustomization.yaml")["resources"]]
OBJECTS = [one for file in FILES for one in YAML(typ="safe").load_all(file)]
VALIDATE = """
import json, sys, kubernetes_validate
from cloudcoil.models.keda.v1alpha1 import ScaledObject
for one in json.loads(sys.argv[1]):
    if one["kind"] == "ScaledObject":
        assert ScaledObject.model_validate(one).model_dump(by_alias=True, exclude_unset=True) == one
    else:
        kubernetes_validate.validate(one, "1.33", strict=True)
"""


def test_the_manifests_match_their_schemas(site):
    """The validators get their own folder, because they restrict the versions of shared dependencies."""
    packages = ("kubernetes-validate==1.33.1", "cloudcoil.models.keda==2.16.1.0")
    site.run(
        sys.executable, "-m", "pip", "install", "--quiet", "--no-compile", "--target", site.folder / "lib", *packages
    )
    valid = json.dumps(OBJECTS)
    for text in (valid, valid.replace("livenessProbe", "liveProbe"), valid.replace("minReplicaCount", "minReplicas")):
        site.run(sys.executable, "-c", VALIDATE, text, code=int(text != valid), PYTHONPATH=str(site.folder / "lib"))


@pytest.mark.promise("C10")
def test_the_commands_and_probes_run(site):
    """Only the listening addresses and ports are replaced."""
    site.use(site.enter(EmbeddedMongo(site.folder / "mongo")).url)
    ports = dict(zip(("5555", "9464"), map(str, free_ports(2)), strict=True))

    def local(words):
        return [re.sub("5555|9464", lambda m: ports[m[0]], str(word)).replace("0.0.0.0", "127.0.0.1") for word in words]  # noqa: S104

    settings, *others = OBJECTS
    site.env |= {**settings["data"], "FLOWER_BASIC_AUTH": "user:password"}
    job, *containers = (one["spec"]["template"]["spec"]["containers"][0] for one in others if "template" in one["spec"])
    services = YAML(typ="safe").load(ROOT / "compose/compose.yaml")["services"]
    site.run(*job["command"])
    site.run(*services["schema"]["command"])
    for container in containers:
        name = container["name"]
        site.env["OUTBOX_HEALTH_FILE"] = str(site.folder / name)
        site.start(*local(container["command"]))
        service = services[{"beat": "beat-1", "ticks": "worker"}.get(name, name)]
        assert name == "ticks" or service["command"] == container["command"]
        check = partial(site.run, *local(service["healthcheck"]["test"][1:]), code=None)
        wait_until(lambda check=check: not check().returncode, 90, name)
        for probe in (value for key, value in container.items() if key.endswith("Probe")):
            if "exec" in probe:
                site.run(*probe["exec"]["command"])
            else:
                url = f"http://127.0.0.1:{ports[str(probe['httpGet']['port'])]}{probe['httpGet']['path']}"
                page = httpx.get(url, trust_env=False).raise_for_status().text
    (metric,) = re.findall(r"outbox_\w+", OBJECTS[-1]["spec"]["triggers"][0]["metadata"]["query"])
    assert f'{metric}{{queue=""}} 0' in page
