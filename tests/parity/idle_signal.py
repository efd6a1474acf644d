"""A gevent worker that imports this module handles SIGQUIT only while its event loop is idle.

Celery's handler waits, which fails in the event loop and works in any other greenlet. Two workers therefore behave
alike only if the signal interrupts them in the same place.
"""

import os
import signal
from functools import partial

from celery.signals import worker_ready
from gevent.hub import Hub
from gevent.monkey import get_original


@worker_ready.connect
def wrap_handler(**_):
    signal.signal(signal.SIGQUIT, partial(_handle, signal.getsignal(signal.SIGQUIT)))


def _handle(handler, number, frame):
    if frame.f_code is Hub.run.__code__:
        handler(number, frame)
    else:
        get_original("_thread", "start_new_thread")(_send_again, (number,))


def _send_again(number):
    get_original("time", "sleep")(0.01)
    os.kill(os.getpid(), number)
