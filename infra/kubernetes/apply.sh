#!/usr/bin/env bash
# Installs or updates Tiering in the cluster of kubectl's current context. Safe to rerun.
# Usage: apply.sh [--restart]     --restart also replaces unchanged pods, so that they read a changed secret.
#
# `kubectl apply -k` would replace everything at once, including the only pod with the archivers and the monitor.
# This script applies the same manifests in three steps, and stops at the first that fails.
set -euo pipefail

[[ $# -le 1 && ${1:---restart} == --restart ]] || { echo "usage: $0 [--restart]" >&2; exit 2; }
restart=${1:-}
manifests=$(kubectl kustomize "$(dirname "$0")")
name=app.kubernetes.io/name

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

wait_for_job() {
  local conditions deadline=$((SECONDS + 1800))
  while ((SECONDS < deadline)); do
    conditions=$(kubectl -n tiering get job install -o jsonpath='{.status.conditions[?(@.status=="True")].type}')
    case $conditions in
      *Complete*) return ;;
      *Failed*) fail "The installation job has failed" job-name=install ;;
    esac
    sleep 2
  done
  fail "The installation job has not finished in 30 minutes" job-name=install
}

echo "== Prefect and the installation job"
kubectl -n tiering delete job install --ignore-not-found --cascade=foreground
roll_out "$name notin (install, worker, services, guard)"
if grep -qx 'kind: Job' <<< "$manifests"; then # the component `standby` has none
  kubectl apply -f - -l "$name=install" <<< "$manifests"
  wait_for_job
fi
echo "== the workers"
roll_out "$name=worker"
echo "== the services"
roll_out "$name in (services, guard)"
