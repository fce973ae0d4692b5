"""Parse a SQL statement with DuckDB, and reject it if it is too long or too deeply nested.

The limits are documented in docs/reference/limits.md.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import accumulate

from tiering.errors import PermanentError
from tiering.query.plan.syntax import BadQuery, Node, measure_constant_depth, measure_depth, require_select
from tiering.query.stores import duck

CHARACTERS_MAX = 8_000_000
TOKENS_MAX = 250_000
DEPTH_MAX = 800
CONSTANT_DEPTH_MAX = 200
"""The maximum nesting depth of a constant expression.

DuckDB evaluates a constant operand again at each level, so a sum of 800 numbers would take 20 s.
"""
REWRITTEN_DEPTH_MAX = 120
"""The approximate depth beyond which DuckDB 2 cannot turn a changed syntax tree back into SQL."""

_ORDINARY_DEPTH_MAX = 64
_FRAMES_PER_LEVEL = 10
_RECURSION_LOCK = threading.RLock()
_PARSER_DEPTH_ERRORS = ("Max expression depth", "memory exhausted")


def require_short(text: str) -> None:
    """Raise BadQuery if a statement has too many characters."""
    if len(text) > CHARACTERS_MAX:
        raise _too_long_error(len(text), CHARACTERS_MAX, "characters")


@contextmanager
def parse_select(engine: duck.Connection, text: str) -> Iterator[Node]:
    """Parse a SELECT and yield its syntax tree.

    For a deep tree, Python's recursion limit is raised within the `with` block.

    Raises:
        BadQuery: the text is not one SELECT, or is too long or too deep.
    """
    require_short(text)
    tokens = duck.list_token_starts(text) if len(text) > TOKENS_MAX or text.count("(") > DEPTH_MAX else []
    if len(tokens) > TOKENS_MAX:
        raise _too_long_error(len(tokens), TOKENS_MAX, "tokens (words, values and commas)")
    # Checked before parsing, because DuckDB 2 needs gigabytes of memory for a few thousand unclosed parentheses.
    if max(accumulate({b"(": 1, b")": -1}.get(token, 0) for token in tokens), default=0) > DEPTH_MAX:
        raise _too_deep_error()
    with ExitStack() as stack:
        try:
            tree = duck.parse_sql(engine, text)
        except RecursionError:
            with _allow_deep_recursion():
                tree = duck.parse_sql(engine, text)
        depth = measure_depth(tree)
        if depth > DEPTH_MAX or tree.get("error_message", "").startswith(_PARSER_DEPTH_ERRORS):
            raise _too_deep_error()
        if depth > _ORDINARY_DEPTH_MAX:
            if measure_constant_depth(tree) > CONSTANT_DEPTH_MAX:
                raise _too_deep_error("an expression of constants", CONSTANT_DEPTH_MAX)
            stack.enter_context(_allow_deep_recursion())
            # This pass is cubic in the depth: it takes 3 s for a sum of 600 terms.
            engine.execute("SET disabled_optimizers = 'common_subexpressions'")
        try:
            yield require_select(tree)
        except PermanentError as exc:
            if "JSON exceeds the maximum nesting depth" in exc.cause:
                raise _too_deep_error("a statement that DuckDB 2 must rewrite", REWRITTEN_DEPTH_MAX) from None
            raise


@contextmanager
def _allow_deep_recursion() -> Iterator[None]:
    """Increase Python's recursion limit within the `with` block, so that a deeply nested statement can be analysed.

    The limit is global, so a lock lets only one thread at a time enter the block.
    """
    with _RECURSION_LOCK:
        limit = sys.getrecursionlimit()
        sys.setrecursionlimit(limit + DEPTH_MAX * _FRAMES_PER_LEVEL)
        try:
            yield
        except RecursionError:
            raise _too_deep_error() from None
        finally:
            sys.setrecursionlimit(limit)


def _too_long_error(count: int, limit: int, noun: str) -> BadQuery:
    hint = "Put a long list of values into a table, and write `IN (SELECT …)`."
    return BadQuery("query", "SQL", f"the statement has {count:,} {noun}; the limit is {limit:,}", hint)


def _too_deep_error(subject: str = "the statement", limit: int = DEPTH_MAX) -> BadQuery:
    hint = "Each operator in a chain such as `a + b + c + d` counts as one level. Group the terms: `(a + b) + (c + d)`."
    return BadQuery("query", "SQL", f"{subject} is nested too deeply; the limit is {limit} levels", hint)
