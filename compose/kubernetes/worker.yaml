# The pool that runs your tasks. KEDA sets its replicas.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: outbox-worker
spec:
  selector:
    matchLabels: {app: outbox-worker}
  template:
    metadata:
      labels: {app: outbox-worker}
    spec:
      terminationGracePeriodSeconds: 75 # Longer than your slowest task.
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
      volumes: [{name: tmp, emptyDir: {}}]
      containers:
        - name: worker
          image: effect-outbox
          command: ["celery", "-A", "$(CELERY_APP)", "worker", "--loglevel=INFO", "--concurrency=4"]
          envFrom:
            - configMapRef: {name: outbox}
            - secretRef: {name: outbox-worker}
          volumeMounts: [{name: tmp, mountPath: /tmp}]
          securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          resources:
            requests: {cpu: 500m, memory: 512Mi}
          startupProbe: {exec: {command: [outbox, probe, live]}, timeoutSeconds: 5, periodSeconds: 5, failureThreshold: 120}
          livenessProbe: {exec: {command: [outbox, probe, live]}, timeoutSeconds: 5, periodSeconds: 30}
          readinessProbe: {exec: {command: [outbox, probe, ready]}, timeoutSeconds: 5, periodSeconds: 15}
