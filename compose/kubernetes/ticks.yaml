# Only for the ready-made app; add it to kustomization.yaml.
# Keeps observers, and drains that need a handler, running while bots fill the other pool.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: outbox-ticks
spec:
  replicas: 1
  selector:
    matchLabels: {app: outbox-ticks}
  template:
    metadata:
      labels: {app: outbox-ticks}
    spec:
      terminationGracePeriodSeconds: 75 # Longer than your slowest bot.
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
      volumes: [{name: tmp, emptyDir: {}}]
      containers:
        - name: ticks
          image: effect-outbox
          command: ["celery", "-A", "tasks", "worker", "--loglevel=INFO", "--concurrency=2", "--queues=drain,lifecycle,maintenance"]
          envFrom:
            - configMapRef: {name: outbox}
            - secretRef: {name: outbox-worker}
          volumeMounts: [{name: tmp, mountPath: /tmp}]
          securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          resources:
            requests: {cpu: 100m, memory: 320Mi}
          startupProbe: {exec: {command: [outbox, probe, live]}, timeoutSeconds: 5, periodSeconds: 5, failureThreshold: 120}
          livenessProbe: {exec: {command: [outbox, probe, live]}, timeoutSeconds: 5, periodSeconds: 30}
          readinessProbe: {exec: {command: [outbox, probe, ready]}, timeoutSeconds: 5, periodSeconds: 15}
