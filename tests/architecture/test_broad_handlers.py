"""No code that a task can reach catches its soft time limit, which is an ordinary exception.

Write `except catchable():` or `with SuppressErrors():`, or end the handler with its only `raise`. A handler that must
catch everything is listed here.
"""

import ast
from pathlib import Path

import pytest

pytestmark = pytest.mark.promise("T31")

PACKAGE = Path(__file__).parents[2] / "outbox_core"
BROAD = {"Exception", "BaseException"}

NOT_IN_TASKS = ("cli/", "dev/", "flower/", "worker/")
IN_TASKS = ("worker/celery/install.py",)

IN_OTHER_THREADS = {
    "common/background.py": {"run"},
    "engine/run/loop.py": {"_run", "run"},
    "engine/run/slice.py": {"_beat"},
    "events/following/shared_thread.py": {"_run"},
    "observers/following.py": {"step"},
    "observers/leases.py": {"_beat"},
    "common/listening.py": {"_call"},
    "tasks/waits.py": {"_await_answer"},
    "tasks/output/flushing.py": {"_run"},
    "tasks/output/polling.py": {"_serve"},
    "tasks/result_polling.py": {"_serve"},
    "tasks/lifespan.py": {"_hold"},
}
AROUND_A_RUN = {  # They report how a task, a bot or an observer has ended, which includes its time limit.
    "subscriptions/projecting.py": {"project_move"},
    "engine/run/event_loop.py": {"await_left_threads", "serve", "run", "_capture"},
    "engine/settle/write_queue.py": {"_try"},
    "subscriptions/batches.py": {"run"},
    "subscriptions/launching.py": {"_launch_bot", "_in_transaction"},
    "observers/delivery.py": {"_reconcile", "_observe", "_transact"},
    "observers/poll.py": {"_replay"},
    "tasks/batched.py": {"call_function"},
    "running/builtins.py": {"_call_body", "_fail_canvas"},
    "tasks/canvas/backend.py": {"store_result", "fail_chain"},
    "running/attempt.py": {"trace", "fail", "postponing", "_run_body"},
    "running/batch.py": {"run", "_around_function"},
    "running/handler.py": {"_drop"},
    "running/replay.py": {"departure"},
    "running/run_steps.py": {"call_retrying", "_retry"},
    "workflows/outcomes.py": {"eager_outcomes"},
    "workflows/time_limit.py": {"applied"},
    "workflows/undo_task.py": {"_call"},
    "webhook/secrets.py": {"look_up"},
}


def names_broad_class(*nodes):
    classes = [one for node in nodes for one in getattr(node, "elts", [node])]
    return any(one is None or getattr(one, "id", "") in BROAD for one in classes)


def may_swallow(node):
    if isinstance(node, ast.Call):
        return ast.unparse(node.func).endswith("suppress") and names_broad_class(*node.args)
    if isinstance(node, ast.ExceptHandler) and names_broad_class(node.type):
        exits = [one for one in ast.walk(node) if isinstance(one, ast.Raise | ast.Return | ast.Continue | ast.Break)]
        return exits != [node.body[-1]] or ast.unparse(node.body[-1]) != "raise"
    return isinstance(node, ast.FunctionDef) and node.name == "__del__"


def swallowing_functions(node, function=""):
    for child in ast.iter_child_nodes(node):
        name = child.name if isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef) else function
        if may_swallow(child):
            yield name
        yield from swallowing_functions(child, name)


def test_every_handler_that_could_catch_a_soft_time_limit_is_listed():
    found = set()
    for path in PACKAGE.rglob("*.py"):
        name = path.relative_to(PACKAGE).as_posix()
        text = path.read_text("utf-8")
        is_reached = name in IN_TASKS or not name.startswith(NOT_IN_TASKS)
        if is_reached and any(word in text for word in ("Exception", "except:", "__del__")):
            found |= {(name, function) for function in swallowing_functions(ast.parse(text))}
    listed = [*IN_OTHER_THREADS.items(), *AROUND_A_RUN.items()]
    assert found == {(name, function) for name, functions in listed for function in functions}


@pytest.mark.parametrize(
    ("code", "is_found"),
    [
        ("try: a()\nexcept Exception: log()", True),
        ("try: a()\nexcept (OSError, BaseException) as error: raise Other from error", True),
        ("try: a()\nexcept:\n if b: return\n raise", True),
        ("with contextlib.suppress(Exception): a()", True),
        ("def __del__(self): a()", True),
        ("try: a()\nexcept Exception:\n close()\n raise", False),
        ("try: a()\nexcept catchable(BaseException): log()", False),
    ],
)
def test_a_handler_is_found_if_it_may_swallow_or_replace_the_error(code, is_found):
    assert bool(list(swallowing_functions(ast.parse(code)))) is is_found
