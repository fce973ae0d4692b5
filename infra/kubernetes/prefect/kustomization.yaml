# An optional Prefect server: `components: [prefect]` beside `resources: [base]`.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
namespace: tiering
labels:
  - {pairs: {app.kubernetes.io/part-of: tiering}, includeTemplates: true}
resources: [server.yaml]
