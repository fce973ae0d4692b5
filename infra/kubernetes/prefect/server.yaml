apiVersion: apps/v1
kind: Deployment
metadata: {name: prefect, labels: {app.kubernetes.io/name: prefect}}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector: {matchLabels: {app.kubernetes.io/name: prefect}}
  template:
    metadata: {labels: {app.kubernetes.io/name: prefect}}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false # a Service named prefect would set PREFECT_PORT
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: prefect
          image: tiering
          command: [prefect, server, start, --host, 0.0.0.0, --port, "4200"]
          env:
            - name: PREFECT_SERVER_DATABASE_CONNECTION_URL
              valueFrom: {secretKeyRef: {name: tiering, key: PREFECT_SERVER_DATABASE_CONNECTION_URL}}
            - name: PREFECT_SERVER_API_AUTH_STRING # anyone with API access can run commands in the workers
              valueFrom: {secretKeyRef: {name: tiering, key: PREFECT_API_AUTH_STRING}}
            - name: PREFECT_SERVER_SERVICES_DB_VACUUM_ENABLED # runs are kept for 90 days; by default, forever
              value: events,flow_runs
            - {name: PREFECT_SERVER_UI_API_URL, value: /api} # the browser may come through a tunnel or a proxy
          ports: [{name: http, containerPort: 4200}]
          startupProbe: {httpGet: {path: /api/health, port: http}, periodSeconds: 5, failureThreshold: 60}
          readinessProbe: {httpGet: {path: /api/health, port: http}, timeoutSeconds: 10}
          livenessProbe: {httpGet: {path: /api/health, port: http}, timeoutSeconds: 30, periodSeconds: 30}
          resources: {requests: {cpu: 500m, memory: 1Gi}, limits: {memory: 2Gi}} # no CPU limit: throttling stalls exports
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts: [{name: scratch, mountPath: /tmp}]
      volumes:
        - {name: scratch, emptyDir: {sizeLimit: 1Gi}}
---
apiVersion: v1
kind: Service
metadata: {name: prefect}
spec:
  selector: {app.kubernetes.io/name: prefect}
  ports: [{name: http, port: 4200, targetPort: http}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: prefect-for-our-pods}
spec:
  podSelector: {matchLabels: {app.kubernetes.io/name: prefect}}
  policyTypes: [Ingress]
  ingress:
    - from: [{podSelector: {matchLabels: {app.kubernetes.io/part-of: tiering}}}]
      ports: [{port: http}]
