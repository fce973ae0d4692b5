"""The function around each guard in the copy of the tree, where this file becomes `tiering/guard_probe.py`.

It communicates through files, so that it also works in the commands and workers that a test starts.
"""

import os

_TREE = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
HITS = "guard-hits.tsv"
DISABLED = "guard-disabled"
_recorded_lines: set[str] = set()


def probe(number: int, condition: object) -> bool:
    """Record the test in which a guard is true. Return the condition, or False if the guard is disabled."""
    if not condition:
        return False
    test = os.environ.get("PYTEST_CURRENT_TEST", "").rpartition(" ")[0]
    line = f"{number}\t{test}\n"
    if line not in _recorded_lines and os.access(_TREE, os.W_OK):
        _recorded_lines.add(line)
        with open(os.path.join(_TREE, HITS), "a", encoding="utf-8") as file:
            file.write(line)
    return not os.path.exists(os.path.join(_TREE, f"{DISABLED}-{number}"))
