# Lets the workers request nodes from the stores' operators: `components: [prefect, operators]`. Needs an image with
# EXTRAS=operators, and ../stores/rights.yaml in the stores' namespace (docs/guides/operators.md).
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
namespace: tiering
resources: [account.yaml]
patches:
  - target: {kind: Deployment, name: worker}
    patch: |
      - {op: add, path: /spec/template/spec/serviceAccountName, value: operators}
      - {op: replace, path: /spec/template/spec/automountServiceAccountToken, value: true}
