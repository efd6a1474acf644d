"""Django's settings for this peer."""

from urllib.parse import urlsplit

from benchmarks.peers.inside import url

_server = urlsplit(url())

INSTALLED_APPS = ["django_celery_outbox"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "HOST": _server.hostname,
        "PORT": _server.port,
        "USER": _server.username,
        "NAME": _server.path.lstrip("/"),
        # Otherwise the relay connects again for each batch.
        "CONN_MAX_AGE": None,
    }
}
CELERY_OUTBOX_APP = "app.app"
# By default it sends StatsD packets to a port that the benchmark does not own.
MONITORING_METRICS_ENABLED = False
