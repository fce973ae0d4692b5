# Everything of ours with a Prefect server: `kubectl apply -k infra/kubernetes`. Whoever has a server takes `prefect` out.
# Among the components, `monitoring` brings Prometheus and Grafana, `exports` runs long exports as Jobs, `regions` guards,
# `operators` scales the stores.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [base]
components: [prefect]
images:
  - {name: tiering, newTag: 0.1.0} # newName: registry.example.com/tiering
