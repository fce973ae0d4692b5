# Creates schemas, tables and buckets, then the work pool, deployments and automations. Safe to rerun. A Job is
# immutable, so before an upgrade run: kubectl -n tiering delete job install --ignore-not-found
apiVersion: batch/v1
kind: Job
metadata: {name: install}
spec:
  backoffLimit: 10 # the stores and the Prefect server may still be starting
  ttlSecondsAfterFinished: 86400
  template:
    spec:
      serviceAccountName: tiering
      automountServiceAccountToken: false
      enableServiceLinks: false # a Service named prefect would set PREFECT_PORT
      terminationGracePeriodSeconds: 30
      restartPolicy: Never
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: install
          image: tiering
          command: [sh, -c, tiering install && exec python -m deployments.apply /app]
          envFrom: [{secretRef: {name: tiering}}]
          env: # overrides values from a .env written for another environment
            - {name: PREFECT_HOME, value: /tmp/prefect}
            - {name: PREFECT_API_SSL_CERT_FILE, value: /etc/ssl/certs/ca-certificates.crt}
          resources: {requests: {cpu: 100m, memory: 512Mi}, limits: {memory: 2Gi}} # no CPU limit: throttling stalls exports
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts: [{name: scratch, mountPath: /tmp}]
      volumes:
        - {name: scratch, emptyDir: {sizeLimit: 1Gi}}
