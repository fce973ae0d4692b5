"""Parse the settings that name the Kubernetes resource or AWS service that manages a database server."""

from __future__ import annotations

import re
from dataclasses import dataclass
from enum import Enum

_IN_KUBERNETES = r":(?P<place>[a-z0-9-]+)/(?P<name>[a-z0-9][a-z0-9.-]*)(?:@(?P<context>\S+))?"
_IN_AWS = r"arn:aws[a-z-]*:{}:(?P<place>[a-z0-9-]+):[0-9]{{12}}:{}:(?P<name>[a-z0-9-]+)"


class OperatorKind(Enum):
    """A supported Kubernetes operator or AWS database service, with the regex and the syntax of its resource names."""

    CLOUDNATIVE_PG = f"cnpg{_IN_KUBERNETES}", "cnpg:namespace/name@context"
    OPSTREE = f"opstree{_IN_KUBERNETES}", "opstree:namespace/name@context"
    AURORA = _IN_AWS.format("rds", "cluster"), "arn:aws:rds:region:account:cluster:name"
    ELASTICACHE = (
        _IN_AWS.format("elasticache", "replicationgroup"),
        "arn:aws:elasticache:region:account:replicationgroup:name",
    )

    def __init__(self, pattern: str, form: str) -> None:
        self.pattern = pattern
        self.form = form


OF_POSTGRES = (OperatorKind.CLOUDNATIVE_PG, OperatorKind.AURORA)
OF_REDIS = (OperatorKind.OPSTREE, OperatorKind.ELASTICACHE)


@dataclass(frozen=True, slots=True)
class OperatorName:
    """The parsed name of a Kubernetes resource or AWS resource that manages a database server.

    Attributes:
        text: The name as the user wrote it.
        kind: The Kubernetes operator or AWS service.
        place: The Kubernetes namespace or AWS region.
        name: The resource's name.
        context: The KUBECONFIG context. Empty for the cluster that this pod runs in.
    """

    text: str
    kind: OperatorKind
    place: str
    name: str
    context: str = ""


def parse_operator(text: str, kinds: tuple[OperatorKind, ...] = tuple(OperatorKind)) -> OperatorName:
    """Parse a Kubernetes or AWS resource name, such as `cnpg:namespace/name`.

    Raise ValueError, with the expected syntax, if the text matches none of `kinds`.
    """
    for kind in kinds:
        if parts := re.fullmatch(kind.pattern, text):
            return OperatorName(text, kind, **parts.groupdict(""))
    raise ValueError(f"write {' or '.join(kind.form for kind in kinds)}")
