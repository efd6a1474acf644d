"""A real Kubernetes control plane on the loopback interface.

It runs no containers. `Cluster.run_pods` makes the API calls of the scheduler and the kubelets.
"""

import json
import os
import secrets
import ssl
import subprocess
from contextlib import contextmanager
from datetime import timedelta
from itertools import count

import httpx

from outbox_core.dev import Supervisor
from outbox_core.dev.servers import port_is_open
from tests.tasks.deployment import free_ports
from tests.waiting import wait_until

PROGRAMS = ("etcd", "kube-apiserver", "kube-controller-manager", "kubectl", "openssl")
CONTROLLERS = "deployment,replicaset,job,disruption,garbagecollector,serviceaccount"
TIMEOUT_S = 180
MISSING_TAG = "missing"
"""A pod whose image has this tag never starts."""


@contextmanager
def control_plane(folder):
    etcd_port, peer_port, api_port = free_ports(3)
    etcd_url = f"http://127.0.0.1:{etcd_port}"
    api_url = f"https://127.0.0.1:{api_port}"
    token = write_credentials(folder, api_url)
    # Nothing else is inherited, so that no command can reach the developer's own cluster.
    env = {"PATH": os.environ["PATH"], "HOME": str(folder), "KUBECONFIG": str(folder / "kubeconfig")}
    api = httpx.Client(
        base_url=api_url,
        headers={"Authorization": f"Bearer {token}"},
        verify=ssl.create_default_context(cafile=folder / "tls.crt"),
        timeout=TIMEOUT_S,
        trust_env=False,
    )
    with api, Supervisor() as supervisor:

        def start(program, ready, **options):
            flags = [f"--{name.replace('_', '-')}={value}" for name, value in options.items()]
            process = supervisor.spawn(program, [program, *flags], log=folder / f"{program}.log", cwd=folder, env=env)
            process.await_ready(ready, timedelta(seconds=TIMEOUT_S))

        start(
            "etcd",
            lambda: port_is_open(etcd_port),
            listen_client_urls=etcd_url,
            advertise_client_urls=etcd_url,
            listen_peer_urls=f"http://127.0.0.1:{peer_port}",
            unsafe_no_fsync="true",
        )
        start(
            "kube-apiserver",
            lambda: port_is_open(api_port) and api.get("/readyz").is_success,
            etcd_servers=etcd_url,
            bind_address="127.0.0.1",
            advertise_address="127.0.0.1",
            secure_port=api_port,
            endpoint_reconciler_type="none",
            tls_cert_file="tls.crt",
            tls_private_key_file="tls.key",
            token_auth_file=folder / "users.csv",
            service_account_issuer=api_url,
            service_account_key_file="tls.key",
            service_account_signing_key_file="tls.key",
        )
        start(
            "kube-controller-manager",
            lambda: api.get("/api/v1/namespaces/default/serviceaccounts/default").is_success,
            kubeconfig=env["KUBECONFIG"],
            controllers=CONTROLLERS,
            leader_elect="false",
            secure_port=0,
        )
        yield api, env
        supervisor.kill_all()


def write_credentials(folder, api_url):
    """Write the server's certificate and an administrator's kubeconfig, and return the token."""
    request = "openssl req -x509 -newkey rsa:2048 -nodes -keyout tls.key -out tls.crt -subj /CN=test"
    argv = [*request.split(), "-addext", "subjectAltName=IP:127.0.0.1"]
    subprocess.run(argv, cwd=folder, check=True, capture_output=True)
    token = secrets.token_urlsafe()
    (folder / "users.csv").write_text(f"{token},test,test,system:masters\n")
    config = {
        "clusters": [{"name": "test", "cluster": {"server": api_url, "certificate-authority": "tls.crt"}}],
        "users": [{"name": "test", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "test",
    }
    (folder / "kubeconfig").write_text(json.dumps(config))
    return token


class Cluster:
    """One test's namespace and its two nodes."""

    def __init__(self, api, env, folder, supervisor):
        self.api = api
        self.folder = folder
        self.namespace = f"shop-{secrets.token_hex(4)}"
        self.nodes = [f"{self.namespace}-a", f"{self.namespace}-b"]
        self.probes_pass = True
        self._env = env | {"NAMESPACE": self.namespace, "NODE": self.nodes[0]}
        self._supervisor = supervisor
        self._numbers = count()
        for node in self.nodes:
            api.post("/api/v1/nodes", json={"metadata": {"name": node}}).raise_for_status()

    def shell(self, script):
        """Run commands that must all succeed."""
        log = self.folder / f"{next(self._numbers)}.log"
        argv = ["bash", "-euo", "pipefail", "-c", script]
        process = self._supervisor.spawn(log.stem, argv, log=log, cwd=self.folder, env=self._env)
        self.run_until(lambda: process.poll() is not None, script)
        assert process.poll() == 0, log.read_text()

    def run_until(self, condition, what):
        def step():
            self.run_pods()
            return condition()

        wait_until(step, TIMEOUT_S, what)

    def list(self, kind, version=None, app=None):
        prefix = f"/apis/{version}" if version else "/api/v1"
        query = {"labelSelector": f"app={app}"} if app else {}
        response = self.api.get(f"{prefix}/namespaces/{self.namespace}/{kind}", params=query)
        return response.raise_for_status().json()["items"]

    def path(self, pod):
        return f"/api/v1/namespaces/{self.namespace}/pods/{pod['metadata']['name']}"

    def run_pods(self):
        """Move each pod to its next state. A job's pod never finishes."""
        ready = {"type": "Ready", "status": str(self.probes_pass)}
        for pod in self.list("pods"):
            conditions = {one["type"]: one["status"] for one in pod["status"].get("conditions", ())}
            if "deletionTimestamp" in pod["metadata"]:
                self._set_status(pod, {"phase": "Failed"})
                self.api.delete(self.path(pod), params={"gracePeriodSeconds": 0})
            elif "nodeName" not in pod["spec"]:
                self._schedule(pod)
            elif conditions.get("Ready") != ready["status"] and not image(pod).endswith(MISSING_TAG):
                self._set_status(pod, {"phase": "Running", "conditions": [ready]})

    def _schedule(self, pod):
        first, second = self.nodes
        cordoned = self.api.get(f"/api/v1/nodes/{first}").json()["spec"].get("unschedulable")
        binding = {"metadata": {"name": pod["metadata"]["name"]}, "target": {"name": second if cordoned else first}}
        self.api.post(f"{self.path(pod)}/binding", json=binding)

    def _set_status(self, pod, status):
        headers = {"Content-Type": "application/merge-patch+json"}
        self.api.patch(f"{self.path(pod)}/status", json={"status": status}, headers=headers)


def image(pod):
    return pod["spec"]["containers"][0]["image"]
