# Have Prometheus scrape this service with the labels job="outbox" and namespace. See docs/how-to/containers.md.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: outbox-metrics
spec:
  replicas: 1
  selector:
    matchLabels: {app: outbox-metrics}
  template:
    metadata:
      labels: {app: outbox-metrics}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
      volumes: [{name: tmp, emptyDir: {}}]
      containers:
        - name: metrics
          image: effect-outbox
          command: ["celery", "-A", "$(CELERY_APP)", "outbox", "metrics", "--host", "0.0.0.0", "--port", "9464"]
          envFrom:
            - configMapRef: {name: outbox}
            - secretRef: {name: outbox-monitor}
          volumeMounts: [{name: tmp, mountPath: /tmp}]
          securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          resources:
            requests: {cpu: 100m, memory: 128Mi}
          readinessProbe: {httpGet: {path: /metrics, port: 9464}, timeoutSeconds: 5}
---
apiVersion: v1
kind: Service
metadata:
  name: outbox-metrics
  labels: {app: outbox-metrics, job: outbox} # For a ServiceMonitor's selector and jobLabel.
spec:
  selector: {app: outbox-metrics}
  ports: [{name: http, port: 9464}]
