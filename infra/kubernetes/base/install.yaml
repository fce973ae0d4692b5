# Creates schemas, tables and buckets, then the work pool, deployments and automations. Safe to rerun. A Job is
# immutable, so ../apply.sh deletes it before each deployment.
apiVersion: batch/v1
kind: Job
metadata: {name: install, labels: {app.kubernetes.io/name: install}}
spec:
  backoffLimit: 10 # the stores and the Prefect server may still be starting
  podFailurePolicy: # invalid settings, or a policy that does not fit the tables, will not get better
    rules: [{action: FailJob, onExitCodes: {operator: In, values: [3]}}]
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
          command:
            - sh
            - -c
            - |
              python -m deployments.health settings || exit
              result=$(tiering install --json) || case $result in
                *'"PolicyError"'* | *'"SchemaMismatch"'* | *'has no such table'*) exit 3 ;;
                *) exit 1 ;;
              esac
              echo "$result"
              exec python -m deployments.apply /app
          envFrom: [{secretRef: {name: tiering}}]
          env: # overrides values from a .env written for another environment
            - {name: PREFECT_HOME, value: /tmp/prefect}
            - {name: PREFECT_API_SSL_CERT_FILE, value: /etc/ssl/certs/ca-certificates.crt}
            - name: TIERING_POLICIES # only with the component `policy`
              valueFrom: {configMapKeyRef: {name: own-policy, key: TIERING_POLICIES, optional: true}}
          resources: {requests: {cpu: 100m, memory: 512Mi}, limits: {memory: 2Gi}} # no CPU limit: throttling stalls exports
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts: [{name: scratch, mountPath: /tmp}, {name: own-policy, mountPath: /app/own-policy}]
      volumes:
        - {name: own-policy, configMap: {name: own-policy, optional: true}}
        - {name: scratch, emptyDir: {sizeLimit: 1Gi}}
