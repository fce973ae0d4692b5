apiVersion: v1
kind: Service
metadata: {name: lake-service}
spec:
  publishNotReadyAddresses: true # the pod is not ready while any of its services fails, but the others still work
  selector: {app.kubernetes.io/name: services}
  ports: [{name: lake-service, port: 5445, targetPort: lake-service}]
---
# PostgreSQL connects from the example stores' namespace, or from one with the label tiering-database=true.
# Add an ipBlock for a database outside the cluster.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: lake-service}
spec:
  podSelector: {matchLabels: {app.kubernetes.io/name: services}}
  policyTypes: [Ingress]
  ingress:
    - from:
        - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: tiering-stores}}
        - namespaceSelector: {matchLabels: {tiering-database: "true"}}
      ports: [{port: lake-service}]
