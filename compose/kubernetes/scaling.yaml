# Runs enough workers for the durable tasks that are running or could start. The broker's queue length does not show those.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: outbox-worker
spec:
  scaleTargetRef: {name: outbox-worker}
  # The metric does not show ordinary tasks, new entries of beat_schedule or periodic maintenance. One worker stays for
  # those, and so that a task need not wait for a pod to start.
  minReplicaCount: 1
  maxReplicaCount: 20
  triggers:
    - type: prometheus
      metadata:
        serverAddress: http://prometheus.monitoring:9090
        # kustomization.yaml replaces the namespace with its own.
        # List the queues that these workers consume, such as "|shop|reports". Keep the empty name. It stands for the
        # default queue of a single service, and waiting events, SQL calls and schedules are counted under it.
        query: sum(max by (queue) (outbox_wanted_processes{namespace="outbox",queue=~"|celery"}))
        threshold: "4" # The --concurrency of one worker.
        ignoreNullValues: "false" # A missing metric must not look like an empty backlog.
    # Ordinary tasks wait in the broker. To scale on them too, add a trigger for each queue, such as this for Redis:
    # - type: redis
    #   metadata: {address: "redis.outbox:6379", databaseIndex: "0", listName: celery, listLength: "200"}
