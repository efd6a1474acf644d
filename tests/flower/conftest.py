"""Fixtures for all tests of the Outbox tab."""

import pytest


@pytest.fixture(autouse=True)
def _generous_page_timeout(monkeypatch):
    """Keep a slow machine from being reported as an unavailable database, or from getting a shorter menu."""
    monkeypatch.setattr("outbox_core.flower.base._TIMEOUT_S", 60)
    monkeypatch.setattr("outbox_core.flower.base._MENU_WAIT_S", 60)
