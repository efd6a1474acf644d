"""Build images and run containers with podman or Docker, and remove them afterwards."""

import json
import os
import shutil
import subprocess
import sys
import uuid
from contextlib import ExitStack

import pytest

from tests.acceptance.stack import ROOT

LIMITS = ("--ulimit=nofile=4096:4096", "--ulimit=nproc=4096:4096")


def run(*command, check=True, given=None):
    done = subprocess.run(command, input=given, capture_output=True, text=True, check=False)
    assert not (check and done.returncode), f"{command}\n{done.stdout[-3_000:]}{done.stderr[-3_000:]}"
    return done


class Engine(ExitStack):
    """With podman, the images and containers are in a store of their own."""

    def __init__(self, folder):
        super().__init__()
        self.folder = folder
        self.prefix = f"outbox-test-{uuid.uuid4().hex[:8]}"
        program = os.environ.get("OUTBOX_TEST_ENGINE") or ("podman" if shutil.which("podman") else "docker")
        self.command = [program]
        if program == "podman":
            self.command += [f"--root={folder}/store", f"--runroot={folder}/run"]
            self.command += ["--cgroup-manager=cgroupfs", "--events-backend=none"]
            self.command += ["--runtime=runc"] if shutil.which("runc") else []
        if not shutil.which(program) or self("info", check=False).returncode:
            pytest.fail(f"`{program} info` fails; install podman or start Docker", pytrace=False)

    def __call__(self, *arguments, **options):
        return run(*self.command, *arguments, **options)

    def build(self, dockerfile):
        """Return the image's name. With mmdebstrap, the build needs neither a registry nor a network."""
        options = []
        if shutil.which("mmdebstrap"):
            options = [f"--build-arg=BASE_IMAGE={self._debian_image()}", "--network=none"]
        self("build", *options, *LIMITS, "--file", dockerfile, "--tag", self.prefix, ROOT)
        self.callback(self, "rmi", self.prefix)
        return self.prefix

    def _debian_image(self):
        """Debian 12 has Python 3.11.2, on which redis-py also needs async-timeout."""
        wheels = self.folder / "wheels"
        download = [
            sys.executable,
            "-m",
            "pip",
            "download",
            "--python-version=3.11",
            "--only-binary=:all:",
            "-d",
            wheels,
        ]
        run(*download, "--no-deps", "-r", ROOT / "compose/requirements.lock")
        run(*download, "hatchling", "async-timeout")
        archive = self.folder / "debian.tar"
        packages = "--include=python3,python3-venv,python-is-python3,passwd"
        run("mmdebstrap", "--variant=essential", packages, f"--customize-hook=copy-in {wheels} /", "bookworm", archive)
        name = f"localhost/{self.prefix}-base"
        variables = ("PATH=/usr/sbin:/usr/bin", "PIP_NO_INDEX=1", "PIP_FIND_LINKS=/wheels")
        self("import", *(f"--change=ENV {one}" for one in variables), archive, name)
        self.callback(self, "rmi", name)
        return name

    def volume(self, name):
        volume = self("volume", "create", f"{self.prefix}-{name}").stdout.strip()
        self.callback(self, "volume", "rm", volume)
        return volume

    def start(self, *arguments):
        """Return the new container's id."""
        container = self("create", "--pull=never", *LIMITS, *arguments).stdout.strip()
        self.callback(self, "rm", "--force", container)
        self.callback(self, "kill", container, check=False)
        self("start", container)
        return container

    def state(self, container):
        return json.loads(self("inspect", container).stdout)[0]["State"]

    def logs(self, container):
        done = self("logs", container)
        return done.stdout + done.stderr
