# The monitor listens outside its pod, so the pod does not start unless a login is set.
apiVersion: apps/v1
kind: Deployment
metadata: {name: services}
spec:
  template:
    spec:
      containers:
        - name: services
          env:
            - {name: TIERING_MONITOR_LISTEN, value: "0.0.0.0:9464"}
            - name: TIERING_MONITOR_LOGIN
              valueFrom: {secretKeyRef: {name: tiering, key: TIERING_MONITOR_LOGIN}}
          ports: [{name: monitor, containerPort: 9464}]
