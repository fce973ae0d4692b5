# Prometheus with the alert rules and Grafana with the dashboard: `components: [prefect, monitoring]`.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
namespace: tiering
components: [../../prometheus, ../../grafana]
resources: [server.yaml]
patches:
  - path: monitor.yaml
  - patch: |
      apiVersion: v1
      kind: ConfigMap
      metadata: {name: prometheus}
      data: {monitor.yaml: '[{targets: ["monitor:9464"]}]'}
  - patch: | # workers can now reach the monitor, so the hourly flow `log-gaps` notifies if it is down
      apiVersion: apps/v1
      kind: Deployment
      metadata: {name: worker}
      spec:
        template:
          spec: {containers: [{name: worker, env: [{name: TIERING_MONITOR_URL, value: "http://monitor:9464"}]}]}
