# Tiering with a Prefect server: `kubectl apply -k infra/kubernetes`. Remove `prefect` if you have your own server.
# Optional components: `monitoring` (Prometheus and Grafana), `exports` (long exports as Jobs), `regions` (guard and
# mirror), `operators` (scaling through the stores' operators), `lake-service` (cold rows through PostgreSQL)
# and `standby` (a region that is not the primary).
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [base]
components: [prefect]
images:
  - {name: tiering, newTag: 0.7.0} # newName: registry.example.com/tiering
