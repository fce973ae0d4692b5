apiVersion: apps/v1
kind: StatefulSet
metadata: {name: postgres}
spec:
  selector: {matchLabels: {cnpg.io/cluster: postgres}}
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete}
  template:
    metadata: {labels: {cnpg.io/cluster: postgres}}
    spec:
      securityContext: {runAsUser: 10001, runAsGroup: 10001, fsGroup: 10001, fsGroupChangePolicy: OnRootMismatch}
      containers:
        - name: postgres
          image: servers:local
          env:
            - {name: PGDATA, value: /var/lib/postgresql/data/pgdata}
            - {name: PGHOST, value: /controller/run}
            - {name: PASSWORD, valueFrom: {secretKeyRef: {name: postgres, key: password}}}
          lifecycle: {preStop: {exec: {command: [pg_ctl, stop, -m, fast]}}}
          readinessProbe: {exec: {command: [pg_isready, -h, 127.0.0.1, -U, postgres]}, periodSeconds: 5, timeoutSeconds: 30}
          resources: {requests: {cpu: 300m}} # without a request, it starves on a busy machine
          volumeMounts: [{name: data, mountPath: /var/lib/postgresql/data}, {name: controller, mountPath: /controller}]
      volumes: [{name: controller, emptyDir: {}}]
  volumeClaimTemplates: [{metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 100Gi}}}}]
---
apiVersion: v1
kind: Service
metadata: {name: postgres-rw}
spec: {selector: {cnpg.io/cluster: postgres}, ports: [{port: 5432}]}
