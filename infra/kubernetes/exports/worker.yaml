# Prefect's Kubernetes worker. It creates a Job for each run and moves no data itself.
apiVersion: apps/v1
kind: Deployment
metadata: {name: exports, labels: {app.kubernetes.io/name: exports}}
spec:
  replicas: 1
  selector: {matchLabels: {app.kubernetes.io/name: exports}}
  template:
    metadata: {labels: {app.kubernetes.io/name: exports}}
    spec:
      serviceAccountName: exports
      automountServiceAccountToken: true # this pod calls the Kubernetes API
      enableServiceLinks: false # a Service named prefect would set PREFECT_PORT
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: exports
          image: tiering
          command: [python, /etc/tiering/start.py]
          env: # not the whole secret: Prefect copies its settings into each Job, where anyone who can list Jobs sees them
            - name: PREFECT_API_URL
              valueFrom: {secretKeyRef: {name: tiering, key: PREFECT_API_URL}}
            - name: PREFECT_API_AUTH_STRING
              valueFrom: {secretKeyRef: {name: tiering, key: PREFECT_API_AUTH_STRING, optional: true}}
            - {name: PREFECT_INTEGRATIONS_KUBERNETES_WORKER_API_AUTH_STRING_SECRET_NAME, value: tiering}
            - {name: PREFECT_INTEGRATIONS_KUBERNETES_WORKER_API_AUTH_STRING_SECRET_KEY, value: PREFECT_API_AUTH_STRING}
            - name: PREFECT_INTEGRATIONS_KUBERNETES_OBSERVER_NAMESPACES
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - {name: PREFECT_API_SSL_CERT_FILE, value: /etc/ssl/certs/ca-certificates.crt}
            - name: TIERING_POLICIES # unused, but a changed policy must restart this pod, which copies the template
              valueFrom: {configMapKeyRef: {name: own-policy, key: TIERING_POLICIES, optional: true}}
          readinessProbe: {httpGet: {path: /health, port: 8080}, timeoutSeconds: 10} # fails if it stops polling
          resources: {requests: {cpu: 100m, memory: 256Mi}, limits: {memory: 1Gi}}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: start, mountPath: /etc/tiering}
            - {name: scratch, mountPath: /tmp}
      volumes:
        - {name: start, configMap: {name: exports}}
        - {name: scratch, emptyDir: {sizeLimit: 1Gi}}
