"""Helpers for the tests in Chromium."""

import os
import shutil

from playwright.sync_api import expect

CHROMIUM = shutil.which("chromium")


def row(page, table, text):
    return page.get_by_label(table, exact=True).get_by_role("row").filter(has_text=text)


def confirm(page, outcome):
    page.get_by_label("Reason").fill("asked by support")
    page.keyboard.press("Enter")
    expect(page.get_by_role("status")).to_have_text(outcome)


def look(page, name):
    if folder := os.environ.get("OUTBOX_TEST_SCREENSHOTS"):
        page.screenshot(path=f"{folder}/{name}.png", full_page=True)
