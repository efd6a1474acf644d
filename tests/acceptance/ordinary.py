"""An ordinary Celery task. A worker holds a delayed call of it unacknowledged, which it never does with a tick."""

from celery import shared_task


@shared_task(name="ordinary", ignore_result=True)
def ordinary():
    pass
