# Tiering with a Prefect server: `infra/kubernetes/apply.sh`. Remove `prefect` if you have your own server.
# Optional components: `policy` (your own policy), `monitoring` (Prometheus and Grafana), `exports` (long exports as
# Jobs), `regions` (guard and mirror), `operators` (scaling through the stores' operators), `lake-service` (cold rows
# through PostgreSQL), `standby` (a region that is not the primary) and `recovery` (docs/runbooks/kubernetes.md).
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [base]
components: [prefect]
images:
  - {name: tiering, newTag: 0.10.0} # newName: registry.example.com/tiering
