# Pod template for runs in the pool `exports`. Memory and scratch space must exceed a unit times TIERING_FAN_OUT.
apiVersion: v1
kind: PodTemplate
metadata: {name: export}
template:
  spec:
    serviceAccountName: tiering
    automountServiceAccountToken: false
    enableServiceLinks: false # a Service named prefect would set PREFECT_PORT
    terminationGracePeriodSeconds: 60
    restartPolicy: Never
    securityContext:
      runAsNonRoot: true
      runAsUser: 10001
      runAsGroup: 10001
      fsGroup: 10001
      seccompProfile: {type: RuntimeDefault}
    containers:
      - name: prefect-job # Prefect requires this name
        image: tiering
        envFrom: [{secretRef: {name: tiering}}, {secretRef: {name: tiering}, prefix: HOST_ENV_}] # backed up as .env
        env:
          - name: TIERING_POLICIES # only with the component `policy`
            valueFrom: {configMapKeyRef: {name: own-policy, key: TIERING_POLICIES, optional: true}}
        resources: {requests: {cpu: "1", memory: 4Gi}, limits: {memory: 8Gi}} # no CPU limit: throttling stalls exports
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities: {drop: [ALL]}
        volumeMounts: [{name: scratch, mountPath: /tmp}, {name: own-policy, mountPath: /app/own-policy}]
    volumes:
      - {name: own-policy, configMap: {name: own-policy, optional: true}}
      - name: scratch
        ephemeral: # the check for disk space cannot see an emptyDir's limit, at which the pod is evicted
          volumeClaimTemplate:
            spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 50Gi}}}
