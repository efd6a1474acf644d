"""Install the outbox in an app that lasts for one test."""

from contextlib import closing, contextmanager

from celery import signals

from outbox_core import install

_SIGNALS = (
    signals.after_setup_task_logger,
    signals.beat_init,
    signals.celeryd_after_setup,
    signals.worker_init,
    signals.worker_process_init,
    signals.worker_process_shutdown,
    signals.worker_ready,
    signals.worker_shutdown,
)


@contextmanager
def installed(app, settings, **options):
    """Yield the app's outbox. Afterwards, close it and disconnect its receivers of Celery's signals.

    The receivers would keep every test's app in memory, and Celery searches all of them to connect another.
    """
    earlier = _receiver_keys()
    outbox = install(app, settings, **options)
    added = _receiver_keys() - earlier
    try:
        with closing(outbox):
            yield outbox
    finally:
        for signal in _SIGNALS:
            signal.receivers[:] = [(key, receiver) for key, receiver in signal.receivers if key not in added]


def _receiver_keys():
    return {key for signal in _SIGNALS for key, _ in signal.receivers}
