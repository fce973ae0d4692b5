# What runs beside the stores: their logs into the backup bucket, signs of life, the monitor. Some hold a claim, so there
# is one pod. Take out of the command what a store of yours cannot (docs/reference/servers.md).
apiVersion: apps/v1
kind: Deployment
metadata: {name: services}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector: {matchLabels: {app.kubernetes.io/name: services}}
  template:
    metadata: {labels: {app.kubernetes.io/name: services}}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false # a service called prefect would set PREFECT_PORT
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
            - heartbeat
            - log-gaps
            - monitor
          envFrom: [{secretRef: {name: tiering}}]
          env: # wins over a .env that was written for another place
            - {name: PREFECT_HOME, value: /tmp/prefect}
            - {name: PREFECT_API_SSL_CERT_FILE, value: /etc/ssl/certs/ca-certificates.crt}
          resources: {requests: {cpu: 200m, memory: 512Mi}, limits: {memory: 2Gi}} # a limit of processors makes exports stutter
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts: [{name: scratch, mountPath: /tmp}]
      volumes:
        - {name: scratch, emptyDir: {sizeLimit: 5Gi}}
