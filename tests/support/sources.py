"""The project's Python files with their syntax trees, for the tests of its structure."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache, cached_property
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PRODUCT = ("tiering", "tasks", "flows", "deployments")
TEST_CODE = ("tests", "benchmarks")
TOP_LEVEL = (*PRODUCT, *TEST_CODE)


@dataclass(frozen=True)
class Source:
    """One file: its path from the root, its text, its tree."""

    path: str
    text: str

    @cached_property
    def nodes(self) -> list[ast.AST]:
        return list(ast.walk(ast.parse(self.text)))

    @cached_property
    def functions(self) -> list[ast.FunctionDef | ast.AsyncFunctionDef]:
        return [node for node in self.nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]

    def within(self, *paths: str) -> bool:
        if "stores" in paths and self.path.startswith("tiering/") and "/stores/" in self.path:
            return True
        return any(self.path == p or self.path.startswith((f"{p}/", f"{p}.py")) for p in paths)

    def function_at(self, line: int) -> str:
        around = [f for f in self.functions if f.lineno <= line <= (f.end_lineno or 0)]
        return max(around, key=lambda f: f.lineno).name if around else ""

    def attributes(self, *names: str) -> Iterator[ast.Attribute]:
        yield from (node for node in self.nodes if isinstance(node, ast.Attribute) and node.attr in names)

    def calls(self, name: str) -> Iterator[int]:
        for node in self.nodes:
            if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id == name:
                yield node.lineno

    def imports(self) -> Iterator[tuple[int, str]]:
        for node in self.nodes:
            if isinstance(node, ast.Import):
                yield from ((node.lineno, alias.name) for alias in node.names)
            elif isinstance(node, ast.ImportFrom):
                yield from ((node.lineno, f"{'.' * node.level}{node.module}.{alias.name}") for alias in node.names)

    def strings(self) -> Iterator[tuple[int, str]]:
        docstrings = {id(docstring_of(n)) for n in self.nodes if isinstance(n, ast.Module | ast.ClassDef)}
        docstrings |= {id(docstring_of(f)) for f in self.functions}
        for node in self.nodes:
            if isinstance(node, ast.Constant) and isinstance(node.value, str) and id(node) not in docstrings:
                yield node.lineno, node.value


def docstring_of(node: ast.Module | ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef) -> ast.expr | None:
    first = node.body[0] if node.body else None
    is_text = (
        isinstance(first, ast.Expr) and isinstance(first.value, ast.Constant) and isinstance(first.value.value, str)
    )
    return first.value if is_text else None  # type: ignore[union-attr]


@cache
def sources() -> tuple[Source, ...]:
    files = [file for top in TOP_LEVEL for file in sorted((ROOT / top).rglob("*.py"))]
    return tuple(Source(file.relative_to(ROOT).as_posix(), file.read_text(encoding="utf-8")) for file in files)
