# See docs/how-to/containers.md for the secrets that these need.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: outbox
resources: [settings.yaml, schema.yaml, worker.yaml, disruption.yaml, beat.yaml, flower.yaml, metrics.yaml, scaling.yaml]
images:
  - {name: effect-outbox, newName: shop-outbox, newTag: "1"}
# Puts the namespace in KEDA's query, if there is one. An overlay that sets another namespace needs a copy of this.
replacements:
  - source: {kind: Deployment, name: outbox-worker, fieldPath: metadata.namespace}
    targets:
      - select: {kind: ScaledObject}
        fieldPaths: [spec.triggers.0.metadata.query]
        options: {delimiter: '"', index: 1}
