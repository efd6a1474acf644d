"""A synchronous body of `step.transaction` that calls an async function commits nothing."""

import asyncio
import gc
import threading

import pytest

from outbox_core import InvalidInputError

pytestmark = pytest.mark.promise("T12")


async def save(*_):
    pass


def run(flows, body):
    result = flows._task("bill", lambda self: self.step.transaction("bill", body)).delay()
    flows.work()
    return flows.result(result)


@pytest.mark.long_variants
@pytest.mark.filterwarnings("ignore::RuntimeWarning")
@pytest.mark.parametrize("way", ["call", "helper", "kept", "kept for long", "collected"])
def test_nothing_commits(flows, way):
    kept = []

    def body(transaction):
        flows.value.delay("receipt")
        if way == "call":
            flows.value.adelay("other")
        elif way == "helper":
            save()
        else:
            kept.append(save(transaction))
        if way == "collected":
            cycle = [kept.pop()]
            cycle.append(cycle)
            del cycle
        if way in {"collected", "kept for long"}:
            gc.collect()

    with pytest.raises(InvalidInputError, match=r"was never awaited, so nothing is committed.*tx.database.*client="):
        run(flows, body)
    assert flows.ran("value") == []
    for coroutine in kept:
        coroutine.close()


@pytest.mark.long
def test_coroutines_that_have_run_or_belong_to_other_code_do_not_count(flows):
    gc.collect()
    garbage = [save()]
    garbage.append(garbage)
    others = [garbage, save()]
    del garbage

    def body(transaction):
        asyncio.run(save(transaction))
        thread = threading.Thread(target=others.clear)
        thread.start()
        thread.join()
        gc.collect()
        return "billed"

    with pytest.warns(RuntimeWarning, match="'save' was never awaited") as caught:
        assert run(flows, body) == "billed"
    assert sum("'save' was never awaited" in str(warning.message) for warning in caught) == 2
