# The guard of this region and the mirror of its buckets, in each cluster that could be the primary:
# `components: [prefect, regions]`. The secret `regions` has the files .env.<region> (docs/guides/deployment.md).
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
namespace: tiering
resources: [guard.yaml]
patches:
  - {path: files.yaml, target: {kind: Deployment, name: guard|services|worker}}
  - target: {kind: Deployment, name: services}
    patch: '[{"op": "add", "path": "/spec/template/spec/containers/0/command/-", "value": "mirror"}]'
