# As in Celery, a second beat would send an app's own periodic tasks twice.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: outbox-beat
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {app: outbox-beat}
  template:
    metadata:
      labels: {app: outbox-beat}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: {runAsNonRoot: true, fsGroup: 10001, seccompProfile: {type: RuntimeDefault}}
      volumes:
        - {name: tmp, emptyDir: {}}
        - {name: schedule, persistentVolumeClaim: {claimName: outbox-beat}}
      containers:
        - name: beat
          image: effect-outbox
          command: ["celery", "-A", "$(CELERY_APP)", "beat", "--loglevel=INFO", "--schedule=/var/tmp/beat"]
          envFrom:
            - configMapRef: {name: outbox}
            - secretRef: {name: outbox-worker}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            - {name: schedule, mountPath: /var/tmp}
          securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          resources:
            requests: {cpu: 100m, memory: 128Mi}
          startupProbe: {exec: {command: [outbox, probe, live]}, timeoutSeconds: 5, periodSeconds: 5, failureThreshold: 120}
          livenessProbe: {exec: {command: [outbox, probe, live]}, timeoutSeconds: 5, periodSeconds: 30}
          readinessProbe: {exec: {command: [outbox, probe, ready]}, timeoutSeconds: 5, periodSeconds: 15}
---
# Keeps each entry's last run. Without it, every deployment restarts the intervals, so an infrequent task never runs.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: outbox-beat
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 1Gi}
