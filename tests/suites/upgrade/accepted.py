"""Say which policies a release accepts. Reads a JSON list of texts, and prints for each its error, or "".

It runs with that release's code on PYTHONPATH.
"""

import json
import sys

from tiering.errors import PolicyError

try:
    from tiering.policy.parser import parse_policies
except ImportError:  # before 0.3.0
    from tiering.plan.policies import parse_policies


def find_error(text):
    try:
        parse_policies(text, "policies.yaml")
    except PolicyError as exc:
        return str(exc)
    return ""


if __name__ == "__main__":
    json.dump([find_error(text) for text in json.load(sys.stdin)], sys.stdout)
