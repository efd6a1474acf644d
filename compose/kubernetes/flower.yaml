# Retries and pauses need the worker role.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: outbox-flower
spec:
  replicas: 1
  selector:
    matchLabels: {app: outbox-flower}
  template:
    metadata:
      labels: {app: outbox-flower}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
      volumes: [{name: tmp, emptyDir: {}}]
      containers:
        - name: flower
          image: effect-outbox
          command: ["celery", "-A", "$(CELERY_APP)", "flower", "--address=0.0.0.0", "--port=5555"]
          envFrom:
            - configMapRef: {name: outbox}
            - secretRef: {name: outbox-worker}
          env:
            - name: FLOWER_BASIC_AUTH
              valueFrom: {secretKeyRef: {name: outbox-flower, key: FLOWER_BASIC_AUTH}}
          volumeMounts: [{name: tmp, mountPath: /tmp}]
          securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          resources:
            requests: {cpu: 100m, memory: 256Mi}
          readinessProbe: {tcpSocket: {port: 5555}, timeoutSeconds: 5} # /healthcheck moves with Flower's URL prefix.
---
apiVersion: v1
kind: Service
metadata:
  name: outbox-flower
spec:
  selector: {app: outbox-flower}
  ports: [{name: http, port: 5555}]
