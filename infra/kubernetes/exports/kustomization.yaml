# Long exports as Kubernetes Jobs, each with memory and scratch space of its own: `components: [prefect, exports]`.
# The image needs EXTRAS=kubernetes. Deployments with `work_pool: {name: exports}` in prefect.yaml run so (docs/guides/deployment.md).
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
namespace: tiering
resources: [export.yaml, worker.yaml, rights.yaml]
configMapGenerator:
  - {name: exports, files: [start.py, export.yaml]} # the template too: a change of it starts the worker anew, which reads it
