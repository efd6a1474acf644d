# Keeps half of the workers running while nodes are drained. The other services have one pod each, and need no budget.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: outbox-worker-drain
spec:
  selector:
    matchLabels: {app: outbox-worker}
  # Rounded up, so a single worker can be evicted. It exceeds the 25% that a stalled rollout leaves unavailable.
  maxUnavailable: 50%
  unhealthyPodEvictionPolicy: AlwaysAllow # No worker is ready while MongoDB is down, for example.
