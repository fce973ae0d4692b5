# The monitor's address. On Kubernetes, infra/kubernetes/monitoring overrides it.
- targets: ["127.0.0.1:9464"]
