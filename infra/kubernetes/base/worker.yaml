# Flow runs are processes in these pods. If a pod dies, its runs end, and the next run resumes from the ledger.
apiVersion: apps/v1
kind: Deployment
metadata: {name: worker, labels: {app.kubernetes.io/name: worker}}
spec:
  replicas: 2
  # One at a time, without an extra pod: a full node has no CPU for it, and a broken rollout leaves a worker running.
  strategy: {type: RollingUpdate, rollingUpdate: {maxSurge: 0, maxUnavailable: 1}}
  selector: {matchLabels: {app.kubernetes.io/name: worker}}
  template:
    metadata: {labels: {app.kubernetes.io/name: worker}}
    spec:
      serviceAccountName: tiering
      automountServiceAccountToken: false
      enableServiceLinks: false # a Service named prefect would set PREFECT_PORT
      terminationGracePeriodSeconds: 120 # it stops its processes, and then ends their runs in Prefect
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: worker
          image: tiering
          command: [python, -m, deployments.worker, --limit, "4", --check-settings]
          envFrom: [{secretRef: {name: tiering}}, {secretRef: {name: tiering}, prefix: HOST_ENV_}] # backed up as .env
          env: # overrides values from a .env written for another environment
            - {name: PREFECT_HOME, value: /tmp/prefect}
            - {name: PREFECT_API_SSL_CERT_FILE, value: /etc/ssl/certs/ca-certificates.crt}
            - {name: TIERING_MONITOR_URL, value: "http://monitor:9464"} # the flow `log-gaps` notifies if it is down
            - name: TIERING_POLICIES # only with the component `policy`
              valueFrom: {configMapKeyRef: {name: own-policy, key: TIERING_POLICIES, optional: true}}
          # A probe costs a CPU second, so it runs every 10 s only until the pod is ready for the first time.
          startupProbe: {exec: {command: [python, -m, deployments.health, worker]}, timeoutSeconds: 120, failureThreshold: 8640}
          readinessProbe: {exec: {command: [python, -m, deployments.health, worker]}, timeoutSeconds: 60, periodSeconds: 60, failureThreshold: 2}
          resources: {requests: {cpu: 500m, memory: 1Gi}, limits: {memory: 4Gi}} # no CPU limit: throttling stalls exports
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts: [{name: scratch, mountPath: /tmp}, {name: own-policy, mountPath: /app/own-policy}]
      volumes:
        - {name: own-policy, configMap: {name: own-policy, optional: true}}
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
  unhealthyPodEvictionPolicy: AlwaysAllow # or an outage of Prefect would block the draining of nodes
  selector: {matchLabels: {app.kubernetes.io/name: worker}}
