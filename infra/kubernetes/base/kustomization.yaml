apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: tiering
labels:
  - {pairs: {app.kubernetes.io/part-of: tiering}, includeTemplates: true}
resources: [namespace.yaml, account.yaml, network.yaml, install.yaml, worker.yaml, services.yaml, monitor.yaml]
