# The worker's permissions, in this namespace only: manage Jobs, read their pods and read the pod template. Creating
# Jobs is still a broad permission, because a Job can mount any secret in the namespace.
apiVersion: v1
kind: ServiceAccount
metadata: {name: exports}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: exports}
rules:
  - {apiGroups: [batch], resources: [jobs], verbs: [create, get, list, watch, delete]}
  - {apiGroups: [""], resources: [pods], verbs: [list, watch]}
  - {apiGroups: [""], resources: [pods/log], verbs: [get]}
  - {apiGroups: [""], resources: [podtemplates], resourceNames: [export], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: exports}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: exports}
subjects: [{kind: ServiceAccount, name: exports}]
---
# Prefect puts its own labels on the Jobs' pods, not Tiering's.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: prefect-for-exports}
spec:
  podSelector: {matchLabels: {app.kubernetes.io/name: prefect}}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: {matchLabels: {app.kubernetes.io/name: exports}}
        - podSelector: {matchExpressions: [{key: prefect.io/flow-run-id, operator: Exists}]}
      ports: [{port: http}]
