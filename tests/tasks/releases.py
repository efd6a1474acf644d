"""Deploy the manual's examples as releases of an application."""

import re

from tests.acceptance.stack import ROOT


def release(shop, code):
    head = "from celery import Celery, chord\nfrom outbox_core import install\nfrom tests.tasks.shop import note\n"
    head += f"app = Celery('shop', broker={shop.redis.url!r}, backend={shop.redis.url!r})\n"
    (shop.folder / "tasks.py").write_text(f"{head}app.conf.folder = {str(shop.folder)!r}\n{code}")


def examples_of(page):
    return re.findall(r"(?s)```python\n(.*?)```", (ROOT / "docs/how-to" / page).read_text())
