# Example stores in their own namespace, as a starting point. docs/optional/containers.md gives the installation order.
# Install the operators first: CloudNativePG 1.28.1 and MongoDB Controllers for Kubernetes 1.2, or later.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: tiering-stores
resources: [namespace.yaml, network.yaml, postgres.yaml, mongo.yaml, redis.yaml, s3.yaml, rights.yaml]
