# Denies all ingress unless a component allows it. Egress is not restricted, because the stores can be anywhere.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: nothing-comes-in}
spec:
  podSelector: {}
  policyTypes: [Ingress]
