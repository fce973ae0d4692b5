apiVersion: v1
kind: ServiceAccount
metadata: {name: operators}
automountServiceAccountToken: false
