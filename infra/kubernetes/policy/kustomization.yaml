# Your own policy: `components: [prefect, policy]`, in any order. Save it in this directory as policies.yaml, and add
# the SQL files and suites that it names to `files` (docs/optional/containers.md).
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
configMapGenerator:
  - name: own-policy # every pod mounts it if it exists; the name gets a hash, so a change replaces the pods
    namespace: tiering
    literals: [TIERING_POLICIES=/app/own-policy/policies.yaml]
    files: [policies.yaml]
