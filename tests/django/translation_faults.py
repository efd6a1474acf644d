"""Imported by the translation service's workers, to delay one line and to kill them around acme's billing."""

import os
import signal
from pathlib import Path

from django.db import transaction
from django.db.models.signals import post_save, pre_save
from django.dispatch import receiver

from tests.waiting import wait_until


@receiver(pre_save, sender="jobs.Line")
def delay_a_line(instance, **_):
    if instance.text == "delayed":
        wait_until(Path("progress-seen").exists, timeout=300)


@receiver(post_save, sender="jobs.Job")
def kill_around_the_billing(instance, **_):
    """Kill the pool process before the commit. In the next run, kill the whole worker after it."""
    if instance.tenant_id == "acme":
        kill_once("killed-before-commit", os.getpid())
        transaction.on_commit(lambda: kill_once("killed-after-commit", -os.getpgrp()))


def kill_once(marker, pid):
    if not Path(marker).exists():
        Path(marker).touch()
        os.kill(pid, signal.SIGKILL)
