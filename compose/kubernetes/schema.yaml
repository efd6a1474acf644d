# New pods become ready once this has applied the steps that workers need.
# On Atlas, it logs the commands that create the roles.
apiVersion: batch/v1
kind: Job
metadata:
  name: outbox-schema
spec:
  ttlSecondsAfterFinished: 60 # A job cannot be changed, so it must be gone before the next release.
  template:
    metadata:
      labels: {app: outbox-schema}
    spec:
      restartPolicy: OnFailure
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
      volumes: [{name: tmp, emptyDir: {}}]
      containers:
        - name: schema
          image: effect-outbox
          command: ["celery", "-A", "$(CELERY_APP)", "outbox", "schema", "--roles"]
          envFrom:
            - configMapRef: {name: outbox}
            - secretRef: {name: outbox-admin}
          volumeMounts: [{name: tmp, mountPath: /tmp}]
          securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          resources:
            requests: {cpu: 100m, memory: 128Mi}
