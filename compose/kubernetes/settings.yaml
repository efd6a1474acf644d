apiVersion: v1
kind: ConfigMap
metadata:
  name: outbox
data:
  # The Celery app that calls install(). For the ready-made event app, use `tasks` and add OUTBOX_BOTS.
  CELERY_APP: examples.shop.tasks
  OUTBOX_MONGO_DB: outbox
  OUTBOX_HEALTH_FILE: /tmp/outbox-health
