apiVersion: apps/v1
kind: StatefulSet
metadata: {name: mongo}
spec:
  serviceName: mongo-svc
  selector: {matchLabels: {app: mongo-svc}}
  template:
    metadata: {labels: {app: mongo-svc}}
    spec:
      securityContext: {runAsUser: 10001, runAsGroup: 10001, fsGroup: 10001}
      containers:
        - name: mongod
          image: servers:local
          env: [{name: PASSWORD, valueFrom: {secretKeyRef: {name: tiering, key: MONGO_PASSWORD}}}]
          readinessProbe: {exec: {command: [test, -e, /data/db/has-user]}, periodSeconds: 3}
          resources: {requests: {cpu: 100m}}
          volumeMounts: [{name: data, mountPath: /data/db}]
  volumeClaimTemplates: [{metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 100Gi}}}}]
---
apiVersion: v1
kind: Service
metadata: {name: mongo-svc}
spec: {clusterIP: None, publishNotReadyAddresses: true, selector: {app: mongo-svc}, ports: [{port: 27017}]}
