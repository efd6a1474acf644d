"""A `using` block in a task's body does not take the task's own retry or replacement."""

from tests.tasks.sql.sessions import stored


def test_a_retry_and_a_replacement_survive_the_blocks_rollback(flows, admin, connection):
    outbox = flows.app.outbox

    def last(_self):
        return "done"

    def first(self):
        with connection.transaction(), outbox.using(connection):
            replacement.delay()
            if not self.request.retries:
                raise self.retry(countdown=0)
            return self.replace(replacement.s())

    replacement = flows.flow(last)
    result = flows.flow(first).delay()
    for _ in range(3):
        flows.work()
    assert flows.result(result) == "done"
    assert stored(admin) == []
