apiVersion: v1
kind: ConfigMap
metadata:
  name: outbox
data:
  OUTBOX_MONGO_DB: outbox
  OUTBOX_BOTS: examples.bots
  OUTBOX_HEALTH_FILE: /tmp/outbox-health
