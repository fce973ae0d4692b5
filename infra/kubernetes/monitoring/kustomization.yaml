# Prometheus with the alert rules and Grafana with the dashboard: `components: [prefect, monitoring]`.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
namespace: tiering
components: [../../prometheus, ../../grafana]
resources: [server.yaml]
patches:
  - patch: |
      apiVersion: v1
      kind: ConfigMap
      metadata: {name: prometheus}
      data: {monitor.yaml: '[{targets: ["monitor:9464"]}]'}
