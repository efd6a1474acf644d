"""The Django app. Add "outbox_core.django" to INSTALLED_APPS. See docs/how-to/django.md."""
