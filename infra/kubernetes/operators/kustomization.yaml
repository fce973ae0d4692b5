# Lets the workers ask the stores' operators for nodes: `components: [prefect, operators]`. The image needs
# EXTRAS=operators, and the stores' namespace ../stores/rights.yaml (docs/guides/operators.md).
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
namespace: tiering
resources: [account.yaml]
patches:
  - target: {kind: Deployment, name: worker}
    patch: |
      - {op: add, path: /spec/template/spec/serviceAccountName, value: operators}
      - {op: replace, path: /spec/template/spec/automountServiceAccountToken, value: true}
