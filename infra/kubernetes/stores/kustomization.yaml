# Examples of the stores, in a namespace of their own, to begin with and to change: docs/guides/deployment.md has the order.
# PostgreSQL and MongoDB want their operators first (CloudNativePG 1.26, MongoDB Controllers for Kubernetes 1.2, or later).
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: tiering-stores
resources: [namespace.yaml, postgres.yaml, mongo.yaml, redis.yaml, s3.yaml, rights.yaml]
