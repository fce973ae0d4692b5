# Two guards, on different nodes if possible: when a pod dies, so does the second process that would fence for it.
apiVersion: apps/v1
kind: Deployment
metadata: {name: guard, labels: {app.kubernetes.io/name: guard}}
spec:
  replicas: 2
  selector: {matchLabels: {app.kubernetes.io/name: guard}}
  template:
    metadata: {labels: {app.kubernetes.io/name: guard}}
    spec:
      serviceAccountName: tiering
      automountServiceAccountToken: false
      enableServiceLinks: false
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app.kubernetes.io/name: guard}}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: guard
          image: tiering
          command: [tiering, guard]
          envFrom: [{secretRef: {name: tiering}}]
          env:
            - name: TIERING_POLICIES # only with the component `policy`
              valueFrom: {configMapKeyRef: {name: own-policy, key: TIERING_POLICIES, optional: true}}
          resources: {requests: {cpu: 100m, memory: 256Mi}, limits: {memory: 1Gi}}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts: [{name: scratch, mountPath: /tmp}, {name: own-policy, mountPath: /app/own-policy}]
      volumes:
        - {name: own-policy, configMap: {name: own-policy, optional: true}}
        - {name: scratch, emptyDir: {sizeLimit: 5Gi}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: guard}
spec:
  minAvailable: 1
  selector: {matchLabels: {app.kubernetes.io/name: guard}}
