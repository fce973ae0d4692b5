# A single server, because the cache never holds the only copy. A cluster also works: use the address of any node.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: redis}
spec:
  serviceName: redis
  replicas: 1
  selector: {matchLabels: {app.kubernetes.io/name: redis}}
  template:
    metadata: {labels: {app.kubernetes.io/name: redis}}
    spec:
      automountServiceAccountToken: false
      securityContext: {runAsNonRoot: true, runAsUser: 999, runAsGroup: 999, fsGroup: 999, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: redis
          image: redis:8.8
          # Pass the password on stdin, because other processes can read a command line.
          command:
            - sh
            - -c
            - |
              printf 'requirepass %s\n' "$REDIS_PASSWORD" | exec redis-server - --dir /data --appendonly yes \
                --maxmemory "${MAXMEMORY:-768mb}" --maxmemory-policy "${MAXMEMORY_POLICY:-volatile-lru}"
          env:
            - name: REDIS_PASSWORD
              valueFrom: {secretKeyRef: {name: tiering, key: REDIS_PASSWORD}}
            - name: MAXMEMORY # keep the memory limit below at twice this or more, for snapshots
              valueFrom: {secretKeyRef: {name: tiering, key: TIERING_REDIS_MAXMEMORY, optional: true}}
            - name: MAXMEMORY_POLICY
              valueFrom: {secretKeyRef: {name: tiering, key: TIERING_REDIS_MAXMEMORY_POLICY, optional: true}}
          ports: [{name: redis, containerPort: 6379}]
          readinessProbe: {tcpSocket: {port: redis}}
          resources: {requests: {cpu: 100m, memory: 1Gi}, limits: {memory: 2Gi}}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 5Gi}}}
---
apiVersion: v1
kind: Service
metadata: {name: redis}
spec:
  selector: {app.kubernetes.io/name: redis}
  ports: [{name: redis, port: 6379, targetPort: redis}]
