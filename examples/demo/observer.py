"""A process without Celery workers that observes deletions, as a search index would."""

from examples.demo.app import TENANT, outbox, record
from outbox_core import LifecycleConsumer, Observation, observer


@observer("search-index", start="beginning", transactional=True)
def remove_from_index(observation: Observation) -> None:
    if observation.transaction:
        record(observation.transaction.session, "deletions", observation.event.task_id)


if __name__ == "__main__":
    LifecycleConsumer(outbox, TENANT, "search-index").run()
