# Lets our pods inspect, scale and fence through the stores' operators: `components: [prefect, regions, operators]`, in
# this order. Needs an image with EXTRAS=operators, and ../stores/rights.yaml (docs/reference/servers.md#operators-and-aws).
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
namespace: tiering
resources: [account.yaml]
patches:
  - target: {kind: Deployment, name: guard|services|worker}
    patch: |
      - {op: add, path: /spec/template/spec/serviceAccountName, value: operators}
      - {op: replace, path: /spec/template/spec/automountServiceAccountToken, value: true}
