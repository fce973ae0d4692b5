# Flow runs are processes in these pods. If a pod dies, its runs end, and the next run resumes from the ledger.
apiVersion: apps/v1
kind: Deployment
metadata: {name: worker}
spec:
  replicas: 2
  selector: {matchLabels: {app.kubernetes.io/name: worker}}
  template:
    metadata: {labels: {app.kubernetes.io/name: worker}}
    spec:
      serviceAccountName: tiering
      automountServiceAccountToken: false
      enableServiceLinks: false # a Service named prefect would set PREFECT_PORT
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: worker
          image: tiering
          command: [python, -m, deployments.worker, --limit, "4"]
          envFrom: [{secretRef: {name: tiering}}, {secretRef: {name: tiering}, prefix: HOST_ENV_}] # backed up as .env
          env: # overrides values from a .env written for another environment
            - {name: PREFECT_HOME, value: /tmp/prefect}
            - {name: PREFECT_API_SSL_CERT_FILE, value: /etc/ssl/certs/ca-certificates.crt}
          resources: {requests: {cpu: 500m, memory: 1Gi}, limits: {memory: 4Gi}} # no CPU limit: throttling stalls exports
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts: [{name: scratch, mountPath: /tmp}]
      volumes:
        # Must hold the largest database twice, and a unit times the concurrent runs times TIERING_FAN_OUT.
        - name: scratch
          ephemeral: # the check for disk space cannot see an emptyDir's limit, at which the pod is evicted
            volumeClaimTemplate:
              spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 50Gi}}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: worker}
spec:
  minAvailable: 1
  selector: {matchLabels: {app.kubernetes.io/name: worker}}
