# Adds a worker for every 200 durable tasks that are due. The broker's queue length does not show those.
# Delayed, limited, blocked and paused work is not counted, because more workers would not speed it up.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: outbox-worker
spec:
  scaleTargetRef: {name: outbox-worker}
  minReplicaCount: 1
  maxReplicaCount: 20
  triggers:
    - type: prometheus
      metadata:
        serverAddress: http://prometheus.monitoring:9090
        # kustomization.yaml replaces the namespace with its own.
        query: sum(max by (queue) (outbox_due_effects{namespace="outbox"}))
        threshold: "200"
        ignoreNullValues: "false" # A missing metric must not look like an empty backlog.
    # Ordinary tasks wait in the broker. To scale on them too, add a trigger for each queue, such as this for Redis:
    # - type: redis
    #   metadata: {address: "redis.outbox:6379", databaseIndex: "0", listName: celery, listLength: "200"}
