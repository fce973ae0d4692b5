# Waits for `tiering recover --to TIME --into postgresql=/tmp/recovered`, and then serves that directory to pg_basebackup.
apiVersion: apps/v1
kind: Deployment
metadata: {name: recovery, labels: {app.kubernetes.io/name: recovery}}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector: {matchLabels: {app.kubernetes.io/name: recovery}}
  template:
    metadata: {labels: {app.kubernetes.io/name: recovery}}
    spec:
      serviceAccountName: tiering
      automountServiceAccountToken: false
      enableServiceLinks: false # a Service named prefect would set PREFECT_PORT
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch # PostgreSQL refuses a data directory that its group may write
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: recovery
          image: tiering
          command: [python, /etc/recovery/serve.py, /tmp/recovered, --listen=*, --port=5432]
          envFrom: [{secretRef: {name: tiering}}]
          env:
            - name: TIERING_POLICIES # only with the component `policy`
              valueFrom: {configMapKeyRef: {name: own-policy, key: TIERING_POLICIES, optional: true}}
          ports: [{name: postgres, containerPort: 5432}]
          readinessProbe: {exec: {command: [test, -e, /tmp/recovered.ready]}, periodSeconds: 2}
          resources: {requests: {cpu: 500m, memory: 1Gi}, limits: {memory: 4Gi}}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: scratch, mountPath: /tmp}
            - {name: program, mountPath: /etc/recovery}
            - {name: own-policy, mountPath: /app/own-policy}
      volumes:
        - {name: program, configMap: {name: recovery}}
        - {name: own-policy, configMap: {name: own-policy, optional: true}}
        # Must hold the database twice, because the next backup is tested here, and the WAL since its last backup.
        - name: scratch
          ephemeral:
            volumeClaimTemplate:
              spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 250Gi}}}
---
apiVersion: v1
kind: Service
metadata: {name: recovery, labels: {app.kubernetes.io/name: recovery}}
spec:
  selector: {app.kubernetes.io/name: recovery}
  ports: [{name: postgres, port: 5432, targetPort: postgres}]
---
# The operator connects from the example stores' namespace, or from one with the label tiering-database=true.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: recovery, labels: {app.kubernetes.io/name: recovery}}
spec:
  podSelector: {matchLabels: {app.kubernetes.io/name: recovery}}
  policyTypes: [Ingress]
  ingress:
    - from:
        - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: tiering-stores}}
        - namespaceSelector: {matchLabels: {tiering-database: "true"}}
      ports: [{port: postgres}]
