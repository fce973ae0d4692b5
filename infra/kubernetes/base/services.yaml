# Background services: WAL and oplog archivers, heartbeat and monitor. Some must run exactly once, so there is one pod.
# Remove from the command any service that your stores do not support (docs/reference/servers.md).
apiVersion: apps/v1
kind: Deployment
metadata: {name: services, labels: {app.kubernetes.io/name: services}}
spec:
  replicas: 1
  strategy: {type: Recreate} # the old pod ends first, so ../apply.sh replaces it only after the workers are ready
  selector: {matchLabels: {app.kubernetes.io/name: services}}
  template:
    metadata: {labels: {app.kubernetes.io/name: services}}
    spec:
      serviceAccountName: tiering
      automountServiceAccountToken: false
      enableServiceLinks: false # a Service named prefect would set PREFECT_PORT
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: services
          image: tiering
          command:
            - python
            - -m
            - deployments.resident
            - --home=/tmp/prefect
            - postgresql-log
            - mongodb-log
            - platform-log
            - heartbeat
            - log-gaps
            - housekeeping
            - monitor
          envFrom: [{secretRef: {name: tiering}}]
          env: # overrides values from a .env written for another environment
            - {name: PREFECT_HOME, value: /tmp/prefect}
            - {name: TIERING_MONITOR_FILE, value: /tmp/monitor.npz}
            - {name: PREFECT_API_SSL_CERT_FILE, value: /etc/ssl/certs/ca-certificates.crt}
            - {name: TIERING_MONITOR_LISTEN, value: "0.0.0.0:9464"}
            - name: TIERING_MONITOR_LOGIN # the monitor listens outside its pod, so the pod does not start without a login
              valueFrom: {secretKeyRef: {name: tiering, key: TIERING_MONITOR_LOGIN}}
            - name: TIERING_POLICIES # only with the component `policy`
              valueFrom: {configMapKeyRef: {name: own-policy, key: TIERING_POLICIES, optional: true}}
          ports: [{name: monitor, containerPort: 9464}]
          # A probe costs a CPU second, so it runs every 10 s only until the pod is ready for the first time.
          startupProbe: {exec: {command: [python, -m, deployments.health, services]}, timeoutSeconds: 120, failureThreshold: 8640}
          readinessProbe: {exec: {command: [python, -m, deployments.health, services]}, timeoutSeconds: 60, periodSeconds: 60, failureThreshold: 2}
          resources: {requests: {cpu: 200m, memory: 512Mi}, limits: {memory: 2Gi}} # no CPU limit: throttling stalls exports
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts: [{name: scratch, mountPath: /tmp}, {name: own-policy, mountPath: /app/own-policy}]
      volumes:
        - {name: own-policy, configMap: {name: own-policy, optional: true}}
        - {name: scratch, emptyDir: {sizeLimit: 5Gi}}
