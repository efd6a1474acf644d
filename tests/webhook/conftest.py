import shlex
import shutil
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner

from outbox_core import Outbox
from outbox_core.cli import outbox as commands
from outbox_core.engine.model.flow import Flow
from outbox_core.subscriptions.bots import Bot
from outbox_core.testing import OutboxTest
from outbox_core.webhook import webhook
from tests.tasks.conftest import app  # noqa: F401 - a fixture
from tests.webhook.servers import VARIABLES, Endpoints, Proxy


@pytest.fixture
def endpoints():
    with Endpoints().running() as server:
        yield server


@pytest.fixture
def proxy():
    with Proxy().running() as server:
        yield server


@pytest.fixture
def kit(monkeypatch):
    for name, value in VARIABLES.items():
        monkeypatch.setenv(name, value)
    in_order = Bot(bot_id="in-order", function=webhook, flow=Flow(ordering_key=lambda _: "all"))
    return OutboxTest(bots={"webhook": webhook, "in-order": in_order})


@pytest.fixture
def command(kit, monkeypatch):
    """Run a command on the kit's outbox, and return its output."""
    monkeypatch.setenv("OUTBOX_BOTS", "outbox_core.webhook")
    monkeypatch.setattr(Outbox, "from_settings", lambda: kit.outbox)
    monkeypatch.setattr(kit.outbox, "close", lambda: None)

    def run(line, *, fails=False):
        result = CliRunner().invoke(commands, shlex.split(line), catch_exceptions=False)
        assert bool(result.exit_code) == fails, result.output
        return result.output

    return run


@pytest.fixture
def certified(tmp_path: Path) -> tuple[Path, Path]:
    """A certificate for hooks.test that signs itself, and its key."""
    openssl = shutil.which("openssl")
    if openssl is None:
        pytest.skip("no openssl here to make a certificate with")
    certificate, key = tmp_path / "certificate.pem", tmp_path / "key.pem"
    subprocess.run(
        [
            *(openssl, "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "2", "-subj", "/CN=hooks.test"),
            *("-addext", "subjectAltName=DNS:hooks.test", "-keyout", str(key), "-out", str(certificate)),
        ],
        check=True,
        capture_output=True,
    )
    return certificate, key
