# Stops Tiering, and starts a pod to recover in: `components: [prefect, recovery]`, with `recovery` last.
# Remove it when the recovery is finished (docs/runbooks/kubernetes.md).
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
namespace: tiering
resources: [server.yaml]
configMapGenerator:
  - {name: recovery, files: [serve.py], options: {labels: {app.kubernetes.io/name: recovery}}}
patches:
  - target: {kind: Deployment, name: exports|prefect|services|worker}
    patch: '[{"op": "add", "path": "/spec/replicas", "value": 0}]'
  - target: {kind: Job, name: install}
    patch: '{"$patch": "delete", "apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "install"}}'
