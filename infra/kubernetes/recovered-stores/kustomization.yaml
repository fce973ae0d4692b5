# The example stores, with a PostgreSQL that begins as a copy of the pod `recovery` (docs/runbooks/kubernetes.md).
# The operator uses `bootstrap` only when it creates the Cluster.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../stores]
patches:
  - target: {kind: Cluster, name: postgres}
    patch: |
      - op: replace
        path: /spec/bootstrap
        value: {pg_basebackup: {source: recovery, database: trading, owner: tiering, secret: {name: postgres}}}
      - op: add
        path: /spec/externalClusters
        value:
          - name: recovery
            connectionParameters: {host: recovery.tiering.svc, user: tiering, sslmode: disable}
            password: {name: postgres, key: password}
