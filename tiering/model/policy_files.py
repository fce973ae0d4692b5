"""The usual paths of the policy file, and how to compare two policy files."""

from __future__ import annotations

import hashlib
import re
from pathlib import Path

OWN_POLICIES = Path("policies.yaml")
"""The file that `tiering init` writes."""
DEPLOYED_POLICIES = Path("deployments/policies.yaml")
"""The file that containers mount and `tiering rebuild` restores. In Tiering's own code, it is the built-in policy."""


def digest_policy(content: bytes) -> str:
    """Hash the content of a policy file, without its comments, empty lines and line ends."""
    lines = [re.sub(rb"(^|\s)#.*", b"", line).rstrip() for line in content.splitlines()]
    return hashlib.sha256(b"\n".join(line for line in lines if line)).hexdigest()
