"""Helpers for the tests of `step.transaction` with an async body."""

import pytest

on_mongo = pytest.mark.parametrize("flows", ["mongo"], indirect=True)


def only(body):
    return lambda self, client: self.step.transaction("bill", body, client=client)
