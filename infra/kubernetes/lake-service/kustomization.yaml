# The lake service, for datasets with `cold_rows: read`: `components: [prefect, lake-service]`, after `regions`.
# It runs in the services' pod (docs/reference/queries.md#the-lake-service).
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
namespace: tiering
resources: [service.yaml]
patches:
  - target: {kind: Deployment, name: services}
    patch: |
      - {op: add, path: /spec/template/spec/containers/0/command/-, value: lake-service}
      - {op: replace, path: /spec/template/spec/containers/0/resources/limits/memory, value: 3584Mi}
      - op: add
        path: /spec/template/spec/containers/0/env/-
        value: {name: TIERING_LAKE_SERVICE_LISTEN, value: "0.0.0.0:5445"}
  - target: {kind: Deployment|Job, name: guard|install|services|worker} # each may write the foreign server's address
    patch: |
      - op: add
        path: /spec/template/spec/containers/0/env/-
        value: {name: TIERING_LAKE_SERVICE_ADDRESS, value: "lake-service.tiering.svc:5445"}
  - target: {kind: Deployment, name: services}
    patch: |
      apiVersion: apps/v1
      kind: Deployment
      metadata: {name: services}
      spec: {template: {spec: {containers: [{name: services, ports: [{name: lake-service, containerPort: 5445}]}]}}}
