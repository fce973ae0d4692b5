"""Find outputs that no test sends difficult text through."""

from __future__ import annotations

import ast
from collections.abc import Iterator

import pytest

from tests.support.sources import Source, sources

# Calls that show text to a user or pass it to another program.
MOUTHS = frozenset((
    *("print", "Console", "basicConfig", "setLogRecordFactory"),
    *("create_markdown_artifact", "create_table_artifact", "create_progress_artifact", "publish_page"),
    *("emit_event", "pause_flow_run", "notify", "sendmail", "send_message"),
    *("write_csv", "to_csv", "DictWriter", "to_excel", "to_html", "ParquetWriter", "write_table", "to_parquet"),
    *("write_text", "json.dump", "put_object", "copy_object", "create_multipart_upload"),
    *("send_response", "wfile", "HTMLResponse", "Template", "generate_latest", "start_http_server"),
    *("Histogram", "start_as_current_span", "stdout.write", "stderr.write"),
))  # fmt: skip

# The servers' configuration and the demo contain no external text.
OWN_WORDS = ("tiering/embedded", "tiering/upgrade/stack", "deployments/demo", "tests", "benchmarks")

EXCUSED = {
    f"{path}:{function}": why
    for why, places in {
        "its own words alone": {
            "tiering/cli/main.py": ("_exit_interrupted",),
            "tiering/kernels.py": ("",),
            "tiering/stores/postgres/restore_settings.py": ("configure_recovery",),
            "deployments/apply.py": ("main", "deploy_with_prefect"),
            "deployments/runtime/engine.py": ("warn_slow_start_once",),
            "deployments/pool.py": ("",),
            "deployments/runtime/restart.py": ("log_to_stderr",),
            "tiering/tradingagents/seed/api.py": ("copy_rows",),
        },
        "typed, for this system's own readers": {
            "tiering/access/read/arrow_results.py": ("to_ipc_stream",),
            "tiering/query/staging.py": ("_write_file",),
            "tiering/cli/embedded.py": ("lock",),
            "tiering/cli/saved_configuration.py": ("main",),
            "tiering/access/preload/reads.py": ("_store_entries",),
            "tiering/stores/bson/typed.py": ("_convert_text",),
        },
    }.items()
    for path, functions in places.items()
    for function in functions
}


def last_name(node: ast.AST) -> str:
    """Return `c` for the expression `a.b.c` or `c`."""
    if isinstance(node, ast.Attribute):
        return node.attr
    return node.id if isinstance(node, ast.Name) else ""


def outputs(source: Source) -> Iterator[str]:
    """List the functions that output text, as `path:function`."""
    for node in source.nodes:
        name = last_name(node)
        if name in MOUTHS or (isinstance(node, ast.Attribute) and f"{last_name(node.value)}.{name}" in MOUTHS):
            yield f"{source.path}:{source.function_at(node.lineno)}"


def covered(source: Source) -> Iterator[str]:
    """List the outputs that a file's tests declare; `covers` checks that they ran."""
    for function in source.functions:
        for one in function.decorator_list:
            if isinstance(one, ast.Call) and ast.unparse(one.func) == "covers":
                yield from (word.value for word in one.args if isinstance(word, ast.Constant))


@pytest.mark.slow
def test_every_output_is_tried_with_difficult_text() -> None:
    found = {place for source in sources() if not source.within(*OWN_WORDS) for place in outputs(source)}
    tests = [source for source in sources() if source.within("tests") and "@covers(" in source.text]
    tried = {place for source in tests for place in covered(source)}
    untried = sorted(found - tried - EXCUSED.keys())
    assert not untried, "send tests.support.difficult.TEXTS through each, in a test that says @covers(place)"
    outdated = sorted(EXCUSED.keys() - found)
    assert not outdated, f"these put nothing out any more: {outdated}"


@pytest.mark.parametrize(
    "text", ["def f(x):\n    print(x)", "def f(x):\n    sys.stdout.write(x)", "def f(t):\n    csv.write_csv(t, 'x')"]
)
def test_a_new_output_is_found(text: str) -> None:
    assert list(outputs(Source("tiering/query/a.py", text))) == ["tiering/query/a.py:f"]
