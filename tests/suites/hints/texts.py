"""Collect the texts that a user can read: the strings of the Python source, other product files, and the manual."""

from __future__ import annotations

import ast
import itertools
import re
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

ROOT = Path(__file__).parents[3]
PRODUCT_FOLDERS = ("tiering", "flows", "tasks", "deployments", "infra")
OTHER_SUFFIXES = (".sql", ".html", ".yaml", ".json", ".sh")
VALUE = "\N{OBJECT REPLACEMENT CHARACTER}"
"""Stands for a part of a string that is only known when the program runs."""
VARIANTS_MAX = 64
DEPTH_MAX = 3
"""How many variables or helper functions are followed, one inside the other."""

Function = ast.FunctionDef | ast.AsyncFunctionDef
_WITHOUT_STRINGS = (ast.Name, ast.Load, ast.Import, ast.ImportFrom)


@dataclass(frozen=True)
class Text:
    """A text and its place.

    Attributes:
        owner: the function, class or constant that contains the text; empty outside Python.
        kind: "message", "docstring", "page" (Markdown), or "file" (SQL, a template or YAML).
        is_help: it describes an option or an argument.
    """

    file: str
    line: int
    owner: str
    kind: str
    content: str
    is_help: bool = False


def find_texts(root: Path) -> Iterator[Text]:
    """Yield the texts of the product and of the manual."""
    for folder in PRODUCT_FOLDERS:
        for path in sorted((root / folder).rglob("*")):
            file = path.relative_to(root).as_posix()
            if not path.is_file() or "/build/" in file:
                continue
            if path.suffix == ".py":
                yield from python_texts(file, path.read_text(encoding="utf-8"))
            elif path.suffix == ".md":
                yield Text(file, 1, "", "page", path.read_text(encoding="utf-8"))
            elif path.suffix in OTHER_SUFFIXES:
                yield Text(file, 1, "", "file", path.read_text(encoding="utf-8"))
    for path in sorted([*root.glob("*.md"), *root.glob("docs/**/*.md")]):
        yield Text(path.relative_to(root).as_posix(), 1, "", "page", path.read_text(encoding="utf-8"))


def python_texts(file: str, source: str) -> Iterator[Text]:
    """Yield each string of a module, once for each branch of the conditional expressions in it."""
    module = ast.parse(source)
    yield from _texts_below(file, module, "", _definitions(module))


def _texts_below(file: str, node: ast.AST, owner: str, names: dict[str, list[ast.expr]]) -> Iterator[Text]:
    for child in ast.iter_child_nodes(node):
        if isinstance(child, _WITHOUT_STRINGS):
            continue
        if isinstance(child, Function | ast.ClassDef):
            inner_owner = f"{owner}.{child.name}" if owner else child.name
            yield from _texts_below(file, child, inner_owner, names | _definitions(child))
        elif isinstance(child, ast.Expr) and _is_string(child.value):
            yield Text(file, child.lineno, owner, "docstring", _render(child.value, names, 0)[0])
        elif isinstance(child, ast.Assign | ast.AnnAssign) and not owner:
            target = child.targets[0] if isinstance(child, ast.Assign) else child.target
            yield from _texts_below(file, child, ast.unparse(target), names)
        elif isinstance(child, ast.keyword) and child.arg == "help":
            yield from (replace(text, is_help=True) for text in _texts_below(file, child, owner, names))
        elif isinstance(child, ast.expr) and _is_string(child):
            for content in _render(child, names, 0):
                yield Text(file, child.lineno, owner, "message", content)
            for part in _unknown_parts(child):
                yield from _texts_below(file, ast.Expression(part), owner, names)
        else:
            yield from _texts_below(file, child, owner, names)


def _definitions(scope: ast.AST) -> dict[str, list[ast.expr]]:
    """Return the values of the variables of a scope, and under "name()" what each of its functions returns."""
    names: dict[str, list[ast.expr]] = {}
    if isinstance(scope, Function):
        for argument in ast.walk(scope.args):
            if isinstance(argument, ast.arg):
                names[argument.arg] = [ast.Constant(VALUE)]
    for node in _statements(scope):
        if isinstance(node, Function):
            returns = [inner for inner in _statements(node) if isinstance(inner, ast.Return)]
            names[f"{node.name}()"] = [inner.value for inner in returns if inner.value]
        elif isinstance(node, ast.Assign) and isinstance(node.targets[0], ast.Name):
            names.setdefault(node.targets[0].id, []).append(node.value)
        elif isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name) and node.value:
            names.setdefault(node.target.id, []).append(node.value)
    return names


def _statements(scope: ast.AST) -> Iterator[ast.AST]:
    """Yield the statements of a scope, without those of the functions and classes inside it."""
    for field in ("body", "orelse", "finalbody", "handlers", "cases"):
        for child in getattr(scope, field, ()):
            yield child
            if not isinstance(child, Function | ast.ClassDef):
                yield from _statements(child)


def _is_string(node: ast.expr) -> bool:
    if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Add):
        return _is_string(node.left) or _is_string(node.right)
    return isinstance(node, ast.JoinedStr) or (isinstance(node, ast.Constant) and isinstance(node.value, str))


def _parts(node: ast.expr) -> list[ast.expr] | None:
    """Return the expressions whose concatenation is this one, or None if it is no concatenation."""
    if isinstance(node, ast.JoinedStr):
        return node.values
    if isinstance(node, ast.FormattedValue):
        return [node.value]
    if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Add):
        return [node.left, node.right]
    return None


def _unknown_parts(node: ast.expr) -> Iterator[ast.expr]:
    """Yield the parts of a string that are calls or the like, because their arguments can be strings too."""
    parts = [node.body, node.orelse] if isinstance(node, ast.IfExp) else _parts(node)
    if parts is not None:
        for part in parts:
            yield from _unknown_parts(part)
    elif not isinstance(node, ast.Constant):
        yield node


def _render(node: ast.expr, names: dict[str, list[ast.expr]], depth: int) -> list[str]:
    """Return the texts that an expression can have."""
    if isinstance(node, ast.Constant):
        return [node.value if isinstance(node.value, str) else VALUE]
    if isinstance(node, ast.IfExp):
        return _distinct([*_render(node.body, names, depth), *_render(node.orelse, names, depth)])
    if (parts := _parts(node)) is not None:
        choices = itertools.product(*(_render(part, names, depth) for part in parts))
        return _distinct(["".join(choice) for choice in itertools.islice(choices, VARIANTS_MAX)])
    name = node.id if isinstance(node, ast.Name) else ""
    if isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
        name = f"{node.func.id}()"
    if name in names and depth < DEPTH_MAX:
        # The variables of a called function are not those of its caller.
        texts = _render_all(names[name], names if isinstance(node, ast.Name) else {}, depth + 1)
        if any(_PART_OF_COMMAND.search(text) for text in texts):
            return texts
    return [VALUE]


_PART_OF_COMMAND = re.compile(r"^(?:tiering [a-z]| ?--[a-z])")
"""Only variables with the start of a command or with options are followed. A whole sentence has its own `Text`."""


def _render_all(nodes: list[ast.expr], names: dict[str, list[ast.expr]], depth: int) -> list[str]:
    texts = []
    for node in nodes:
        texts += _render(node, names, depth)
    return _distinct(texts)


def _distinct(texts: list[str]) -> list[str]:
    return list(dict.fromkeys(texts))[:VARIANTS_MAX]
