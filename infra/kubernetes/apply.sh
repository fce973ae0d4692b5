#!/usr/bin/env bash
# Installs or updates Tiering in the cluster of kubectl's current context. Safe to rerun.
# Usage: apply.sh [--restart]     --restart also replaces unchanged pods, so that they read a changed secret.
#
# `kubectl apply -k` would replace everything at once, including the only pod with the archivers and the monitor.
# This script applies the same manifests in four steps, and stops at the first that fails.
set -euo pipefail

[[ $# -le 1 && ${1:---restart} == --restart ]] || { echo "usage: $0 [--restart]" >&2; exit 2; }
restart=${1:-}
manifests=$(kubectl kustomize "$(dirname "$0")")
name=app.kubernetes.io/name
if [[ -e $(dirname "$0")/policy/policies.yaml && $manifests != *own-policy/policies.yaml* ]]; then
  echo "policy/policies.yaml exists, but the pods would use the image's policy. Nothing was changed." >&2
  echo "Add \`policy\` to the components in $(dirname "$0")/kustomization.yaml, or remove that policy file." >&2
  exit 1
fi

# Usage: fail WHAT SELECTOR
fail() {
  kubectl -n tiering get pods >&2
  kubectl -n tiering logs -l "$2" --prefix --tail=5 >&2 || true
  echo "$1, so the later steps were left out. For the cause, see the log above, or run:" >&2
  echo "  kubectl -n tiering describe pods -l '$2'" >&2
  exit 1
}

# Usage: roll_out SELECTOR. Applies the resources that match, and waits for their Deployments.
roll_out() {
  local before deployments deployment
  before=$(kubectl -n tiering get deployments -l "$1" -o name)
  deployments=$(kubectl apply -f - -l "$1" -o name <<< "$manifests" | sed -n '/^deployment/p')
  for deployment in $deployments; do
    if [[ $restart ]] && grep -qxF "$deployment" <<< "$before"; then kubectl -n tiering rollout restart "$deployment"; fi
  done
  for deployment in $deployments; do
    kubectl -n tiering rollout status "$deployment" || fail "${deployment#*/} did not become ready" "$name=${deployment#*/}"
  done
}

# Usage: run_job NAME WHAT, with the Job on the standard input.
run_job() {
  local pods=job-name=$1 deadline=$((SECONDS + 1800)) state failures reported= obstacle reported_obstacle=
  kubectl apply -f -
  while ((SECONDS < deadline)); do
    state=$(kubectl -n tiering get job "$1" -o jsonpath='{.status.failed}:{.status.conditions[?(@.status=="True")].type}')
    state+=$(kubectl -n tiering get pods -l "$pods" -o jsonpath='{..state.waiting.reason}')
    case $state in
      *Complete*) return ;;
      *Failed* | *FailureTarget*) fail "$2 has failed" "$pods" ;;
      *ImagePullBackOff* | *InvalidImageName* | *ErrImageNeverPull*) fail "$2 cannot pull the image" "$pods" ;;
      *CreateContainerConfigError*) fail "$2 lacks a secret or one of its keys" "$pods" ;;
    esac
    # This is no failure yet, because an autoscaler may add a node, and a volume may still be created.
    obstacle=$(kubectl -n tiering get pods -l "$pods" -o jsonpath='{..conditions[?(@.reason=="Unschedulable")].message}')
    if [[ $obstacle && $obstacle != "$reported_obstacle" ]]; then
      echo "$2 is waiting for a node: $obstacle" >&2
      reported_obstacle=$obstacle
    fi
    failures=${state%%:*}
    if [[ $failures != "$reported" ]]; then
      echo "$2 will try again, because a server may still be starting. Its attempts ended with:" >&2
      kubectl -n tiering logs -l "$pods" --tail=2 >&2 || true
      reported=$failures
    fi
    sleep 2
  done
  fail "$2 has not finished in 30 minutes" "$pods"
}

echo "== the image, the settings and the policy"
kubectl -n tiering delete job check install --ignore-not-found --cascade=foreground
kubectl apply -f - -l "$name notin (install, prefect, exports, monitoring, worker, services, guard)" <<< "$manifests"
job=
if grep -qx 'kind: Job' <<< "$manifests"; then # the component `standby` has none
  job=$(kubectl create -f - -l "$name=install" --dry-run=client -o yaml <<< "$manifests")
  # The installation job with another command, so that it has the user's patches too.
  kubectl patch --local -f - -o yaml <<< "$job" -p '
    metadata: {name: check}
    spec: {template: {spec: {containers: [{name: install, command: [python, -m, deployments.health, settings]}]}}}' |
    run_job check "The check"
  kubectl -n tiering delete job check
fi
echo "== Prefect and the installation job"
roll_out "$name notin (install, worker, services, guard)"
if [[ $job ]]; then
  run_job install "The installation job" <<< "$job"
  kubectl -n tiering logs -l job-name=install --tail=20 || true # it names the buckets that it has created
fi
echo "== the workers"
roll_out "$name=worker"
echo "== the services"
roll_out "$name in (services, guard)"
echo "The deployment has finished."
