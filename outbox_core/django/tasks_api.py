"""Django's tasks framework: `django.tasks` from Django 6.0, or the `django-tasks` package."""

from __future__ import annotations

from importlib import import_module
from importlib.util import find_spec

from django import conf
from django.core.exceptions import ImproperlyConfigured

from outbox_core.settings import may_use_django

# Tools that inspect modules import this one without a project.
_APPS = conf.settings.INSTALLED_APPS if may_use_django() else ["outbox_core.django"]

if "outbox_core.django" not in {name.removesuffix(".apps.OutboxConfig") for name in _APPS}:
    raise ImproperlyConfigured('the outbox\'s task backend needs "outbox_core.django" in INSTALLED_APPS')

_HAS_PACKAGE = any(name.partition(".")[0] == "django_tasks" for name in _APPS)
_PACKAGE = "django_tasks" if _HAS_PACKAGE or not find_spec("django.tasks") else "django.tasks"

base = import_module(f"{_PACKAGE}.base")
signals = import_module(f"{_PACKAGE}.signals")
BaseTaskBackend = import_module(f"{_PACKAGE}.backends.base").BaseTaskBackend
TaskResultDoesNotExist = import_module(f"{_PACKAGE}.exceptions").TaskResultDoesNotExist
normalize_json = base.normalize_json
