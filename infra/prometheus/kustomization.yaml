# Exposes these files to infra/kubernetes/monitoring: kustomize cannot read files outside a kustomization's directory.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
configMapGenerator:
  - {name: prometheus, files: [prometheus.yaml, alerts.yaml, monitor.yaml]}
