"""The services of the Compose file, and the Kubernetes manifests."""

from __future__ import annotations

from typing import Any

import yaml

from tests.infra.checkers import INFRA

COMPOSE = INFRA / "compose.yaml"
SERVICES: dict[str, dict[str, Any]] = yaml.safe_load(COMPOSE.read_text())["services"]
MANIFESTS = INFRA / "kubernetes"


def documents(*folders: str) -> list[dict[str, Any]]:
    files = [file for folder in folders for file in sorted((MANIFESTS / folder).glob("*.yaml"))]
    return [document for file in files for document in yaml.safe_load_all(file.read_text()) if "kind" in document]
