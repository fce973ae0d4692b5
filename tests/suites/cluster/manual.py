"""The Kubernetes commands of the deployment guide and the runbook."""

from __future__ import annotations

from tests.suites.compose.host import GUIDE, read_commands

RUNBOOK = "docs/runbooks/kubernetes.md"
BUILD, _PUSH = read_commands(GUIDE, "Build the image")
IMAGE = BUILD.split()[-2]
NEXT_IMAGE = f"{IMAGE}-next"
"""For the upgrade. It has the same code."""
