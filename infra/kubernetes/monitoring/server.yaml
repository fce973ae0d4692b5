# Both run in one pod, like one Compose host: Prometheus has no login, so only the Grafana beside it can reach it.
apiVersion: apps/v1
kind: Deployment
metadata: {name: monitoring, labels: {app.kubernetes.io/name: monitoring}}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector: {matchLabels: {app.kubernetes.io/name: monitoring}}
  template:
    metadata: {labels: {app.kubernetes.io/name: monitoring}}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: {runAsNonRoot: true, fsGroup: 10001, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: prometheus
          image: prom/prometheus:v3.13.2
          command: [sh, -c, 'umask 077 && printf %s "${TIERING_MONITOR_LOGIN#*:}" > /tmp/password && exec prometheus "$@"', sh]
          args: [--config.file=/etc/prometheus/prometheus.yaml, --web.listen-address=127.0.0.1:9090, --storage.tsdb.path=/prometheus]
          env:
            - name: TIERING_MONITOR_LOGIN
              valueFrom: {secretKeyRef: {name: tiering, key: TIERING_MONITOR_LOGIN}}
          readinessProbe: {exec: {command: [promtool, check, ready]}, timeoutSeconds: 10, periodSeconds: 30}
          resources: {requests: {cpu: 50m, memory: 256Mi}, limits: {memory: 1Gi}}
          securityContext:
            runAsUser: 65534
            runAsGroup: 65534
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: rules, mountPath: /etc/prometheus}
            - {name: prometheus, mountPath: /prometheus}
            - {name: scratch, mountPath: /tmp}
        - name: grafana
          image: grafana/grafana:13.1.2
          command: [sh, -c, 'GF_SECURITY_ADMIN_USER="${LOGIN%%:*}" GF_SECURITY_ADMIN_PASSWORD="${LOGIN#*:}" exec /run.sh']
          env:
            - name: LOGIN
              valueFrom: {secretKeyRef: {name: tiering, key: TIERING_MONITOR_LOGIN}}
            - {name: GF_ANALYTICS_REPORTING_ENABLED, value: "false"}
            - {name: GF_ANALYTICS_CHECK_FOR_UPDATES, value: "false"}
            - {name: GF_ANALYTICS_CHECK_FOR_PLUGIN_UPDATES, value: "false"}
            - {name: GF_NEWS_NEWS_FEED_ENABLED, value: "false"}
            - {name: GF_PLUGINS_PREINSTALL_DISABLED, value: "true"}
          ports: [{name: grafana, containerPort: 3000}]
          readinessProbe: {httpGet: {path: /api/health, port: grafana}, timeoutSeconds: 10}
          resources: {requests: {cpu: 50m, memory: 256Mi}, limits: {memory: 1Gi}}
          securityContext:
            runAsUser: 472
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: provisioning, mountPath: /etc/grafana/provisioning}
            - {name: dashboards, mountPath: /etc/dashboards}
            - {name: grafana, mountPath: /var/lib/grafana}
            - {name: scratch, mountPath: /tmp}
      volumes:
        - {name: scratch, emptyDir: {sizeLimit: 1Gi}}
        - {name: rules, configMap: {name: prometheus}}
        - {name: prometheus, persistentVolumeClaim: {claimName: prometheus}}
        - {name: grafana, persistentVolumeClaim: {claimName: grafana}}
        - {name: dashboards, configMap: {name: grafana, items: [{key: tiering.json, path: tiering.json}]}}
        - name: provisioning
          configMap:
            name: grafana
            items:
              - {key: datasources.yaml, path: datasources/prometheus.yaml}
              - {key: dashboards.yaml, path: dashboards/tiering.yaml}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: prometheus}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Gi}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: grafana}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
