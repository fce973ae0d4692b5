# Exposes these files to infra/kubernetes/monitoring: kustomize cannot read files outside a kustomization's directory.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
configMapGenerator:
  - name: grafana
    files: [tiering.json, datasources.yaml=provisioning/datasources/prometheus.yaml, dashboards.yaml=provisioning/dashboards/tiering.yaml]
