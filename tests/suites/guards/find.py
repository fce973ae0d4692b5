"""Find guards in the syntax tree. A guard is the condition of an `if` that does one of these:

- It leaves a function or a loop before the function deletes or overwrites data.
- It raises in a `require_…` function that such a function calls first.
- It gives a reason to keep data, or a negative verdict.
"""

from __future__ import annotations

import ast
import re
from collections import Counter
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from pathlib import Path

PACKAGES = ("backup", "corrections", "erasure", "lifecycle", "onboarding", "recovery", "regions", "repair", "stores",
            "tradingagents")  # fmt: skip
DESTROYING_CALL = re.compile(
    r"_?((delete|drop|destroy|erase|overwrite)(_\w+)?|remove_\w+|put_unit|update_unit|change_hot_rows|record_trash)"
    r"|record_start|discard|unlink|rmtree"
)
DESTROYING_SQL = re.compile(r"(DELETE\s+FROM|DROP\s+(TABLE|SCHEMA|DATABASE)|TRUNCATE)\b")
KEEPING_FUNCTION = re.compile(r"keep_reason|reason_to_keep|^reason_(between|for)")
VERDICTS = {"FingerprintMismatch", "VerificationError", "HeldError", "ObjectLocked", "FsckFinding", "Defect"}

Function = ast.FunctionDef | ast.AsyncFunctionDef


@dataclass(frozen=True)
class Guard:
    """One condition. Its name has no line number, so that it survives edits elsewhere in its file."""

    name: str
    file: str
    condition: ast.expr


def find_guards(root: Path) -> list[Guard]:
    """List the guards of a checkout."""
    functions: list[tuple[str, Function, list[ast.AST]]] = []
    for package in PACKAGES:
        for path in sorted((root / "tiering" / package).rglob("*.py")):
            for node in ast.walk(ast.parse(path.read_bytes())):
                if isinstance(node, Function):
                    functions.append((path.relative_to(root).as_posix(), node, list(_own_nodes(node))))

    check_names = set()
    for _, _, nodes in functions:
        last_line = _last_destroying_line(nodes)
        check_names |= {_callee(node) for node in nodes if "require_" in _callee(node) and node.lineno < last_line}

    guards = []
    name_counts = Counter[str]()
    for file, function, nodes in functions:
        for condition in _guarding_conditions(function, nodes, check_names):
            name = f"{file}:{function.name}: {ast.unparse(condition)}"
            name_counts[name] += 1
            suffix = f" #{name_counts[name]}" if name_counts[name] > 1 else ""
            guards.append(Guard(name + suffix, file, condition))
    return guards


def _guarding_conditions(function: Function, nodes: list[ast.AST], check_names: Collection[str]) -> Iterator[ast.expr]:
    last_line = _last_destroying_line(nodes)
    for node in nodes:
        if not isinstance(node, ast.If):
            continue
        last_statement = node.body[-1]
        is_exit = isinstance(last_statement, ast.Raise | ast.Return | ast.Continue)
        spares_data = is_exit and (node.end_lineno < last_line or KEEPING_FUNCTION.search(function.name))
        is_refusal = function.name in check_names and isinstance(last_statement, ast.Raise)
        is_simple = is_exit or isinstance(last_statement, ast.Expr)
        is_verdict = is_simple and any(_callee(part) in VERDICTS for part in ast.walk(last_statement))
        if spares_data or is_refusal or is_verdict:
            yield node.test


def _own_nodes(node: ast.AST) -> Iterator[ast.AST]:
    """Walk a function without the functions inside it."""
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, Function):
            yield child
            yield from _own_nodes(child)


def _last_destroying_line(nodes: list[ast.AST]) -> int:
    lines = [0]
    for node in nodes:
        is_statement = isinstance(node, ast.Constant) and DESTROYING_SQL.match(str(node.value))
        if is_statement or DESTROYING_CALL.fullmatch(_callee(node)):
            lines.append(node.lineno)
    return max(lines)


def _callee(node: ast.AST) -> str:
    if not isinstance(node, ast.Call):
        return ""
    return getattr(node.func, "attr", "") or getattr(node.func, "id", "")
