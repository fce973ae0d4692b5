"""How a setting names the operator of a store: a resource of Kubernetes, or an ARN of AWS."""

from __future__ import annotations

import re
from dataclasses import dataclass
from enum import Enum

_IN_KUBERNETES = r":(?P<place>[a-z0-9-]+)/(?P<name>[a-z0-9][a-z0-9.-]*)(?:@(?P<context>\S+))?"
_IN_AWS = r"arn:aws[a-z-]*:{}:(?P<place>[a-z0-9-]+):[0-9]{{12}}:{}:(?P<name>[a-z0-9-]+)"


class OperatorKind(Enum):
    """Who runs it: the pattern of such a name, and how it is shown to people."""

    CLOUDNATIVE_PG = f"cnpg{_IN_KUBERNETES}", "cnpg:namespace/name@context"
    OPSTREE = f"opstree{_IN_KUBERNETES}", "opstree:namespace/name@context"
    AURORA = _IN_AWS.format("rds", "cluster"), "arn:aws:rds:region:account:cluster:name"
    ELASTICACHE = (
        _IN_AWS.format("elasticache", "replicationgroup"),
        "arn:aws:elasticache:region:account:replicationgroup:name",
    )

    def __init__(self, pattern: str, form: str) -> None:
        self.pattern, self.form = pattern, form


OF_POSTGRES = (OperatorKind.CLOUDNATIVE_PG, OperatorKind.AURORA)
OF_REDIS = (OperatorKind.OPSTREE, OperatorKind.ELASTICACHE)


@dataclass(frozen=True, slots=True)
class OperatorName:
    """A name, taken apart.

    Attributes:
        text: as it was written.
        kind: of the operator.
        place: a namespace, or a region of AWS.
        name: of the resource there.
        context: of KUBECONFIG; empty: the cluster that this pod is in.
    """

    text: str
    kind: OperatorKind
    place: str
    name: str
    context: str = ""


def parse_operator(text: str, kinds: tuple[OperatorKind, ...] = tuple(OperatorKind)) -> OperatorName:
    """Read the name of an operator of one of these kinds; ValueError shows how those are written."""
    for kind in kinds:
        if parts := re.fullmatch(kind.pattern, text):
            return OperatorName(text, kind, **parts.groupdict(""))
    raise ValueError(f"write {' or '.join(kind.form for kind in kinds)}")
