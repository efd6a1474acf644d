"""Change a task and read its state, as an operator does."""

from tests.tasks.canvas.shop import OPERATOR


def change(flows, action, *task_ids, **options):
    assert flows.app.outbox.find_tasks(*task_ids).change(action, **OPERATOR, **options).settled == len(task_ids)
    flows.work()


def state(flows, task_id):
    return str(next(iter(flows.app.outbox.find_tasks(task_id))).state)
