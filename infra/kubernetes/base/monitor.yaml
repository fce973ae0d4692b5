# The workers check the monitor here, because it cannot report its own absence. Prometheus scrapes it here too.
apiVersion: v1
kind: Service
metadata: {name: monitor}
spec:
  publishNotReadyAddresses: true # the pod is not ready while any of its services fails, but the others still work
  selector: {app.kubernetes.io/name: services}
  ports: [{name: monitor, port: 9464, targetPort: monitor}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: monitor-for-those-who-ask}
spec:
  podSelector: {matchLabels: {app.kubernetes.io/name: services}}
  policyTypes: [Ingress]
  ingress:
    - from: [{podSelector: {matchExpressions: [{key: app.kubernetes.io/name, operator: In, values: [monitoring, worker]}]}}]
      ports: [{port: monitor}]
