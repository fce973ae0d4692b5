"""Check the architecture against the syntax trees: driver confinement, purity, and who may delete.

The rules for imports between our own packages are in .importlinter.

Every failure names file, line and remedy. To allow an exception, add it to EXCEPTIONS with its reason; an exception
that is no longer needed fails too. Each rule is itself tested on a planted violation.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support.sources import TEST_CODE, Source, docstring_of, sources

DRIVERS = (
    "psycopg2",
    "asyncpg",
    "redis",
    "hiredis",
    "pymongo",
    "bson",
    "boto3",
    "botocore",
    "azure",
    "kubernetes",
    "pyiceberg",
    "duckdb",
    "sqlalchemy",
    "alembic",
)
# Third-party module → the paths that may import it, and what others do instead. "stores" is any folder of that name.
THIRD_PARTY = {
    # The embedded servers are initialised before any store exists.
    **dict.fromkeys(DRIVERS, (("stores", "tiering/embedded", *TEST_CODE), "use its adapter in a stores/ folder")),
    # Features compose statements for a store to run, with identifiers quoted by the driver.
    "psycopg2.sql": (("tiering", "deployments/demo/data.py", *TEST_CODE), "compose SQL in the library"),
    "psycopg2.extensions.connection": (("tiering", *TEST_CODE), "connections stay in the library"),
    "great_expectations": (("tiering/lifecycle/checkpoints", *TEST_CODE), "validate through the checkpoints package"),
    "prefect": (("tasks", "flows", "deployments", *TEST_CODE), "the library never imports Prefect: wrap it in tasks/"),
    "prefect.artifacts": (("tasks/artifacts.py", *TEST_CODE), "publish through it, so that user text is escaped"),
    **dict.fromkeys(TEST_CODE, (TEST_CODE, "it is not installed with the product")),
    "prefect_dask": (("tasks", *TEST_CODE), "choose the task runner in tasks/runner.py"),
}
PURE_READERS = tuple(
    f"tiering.upgrade.readers.{name}" for name in ("released_", "retired_keys", "backups", "trading_platform")
)
VALUES = ("tiering.model", "tiering.errors")
IMPURE = ("time", "random", "secrets", "uuid", "logging", "os", "pathlib", "io", "socket", "subprocess", "threading")
DESTROYERS = ("delete", "drop", "unlink", "rmtree", "rmdir", "remove_table", "drop_table", "delete_object",
              "delete_objects", "delete_one", "delete_many")  # fmt: skip
DESTROYING_SQL = re.compile(r"\b(DELETE\s+FROM|DROP\s+(TABLE|SCHEMA|DATABASE|COLUMN)|TRUNCATE)\b")
# A table of the schema `tiering` in a statement. Its name is empty if it is filled in later; functions do not match.
OWN_TABLE_SQL = re.compile(
    r"(?:\b(?:FROM|JOIN|USING|INTO|UPDATE|TABLE|ONLY|EXISTS|TRUNCATE|COPY)\s+|to_regclass\(')tiering\.(\w*)(?![\w(])"
)
# These tables describe the database that they are in, which need not be the ledger's.
NOT_LEDGER_TABLES = ("heartbeat", "hot_mark", "journal", "late_rule", "late_unit", "text_column")
NOT_LEDGER_TABLES += ("key_block", "key_cascade", "key_guard", "key_run", "key_set")  # they are in the hot database
EARLIER_RELEASE = re.compile(
    r"(?i)\b(earlier|older|previous|old|early|first) (Tiering )?releases?\b|\b(releases?|Tiering|before) (up to )?0\.\d"
)
KNOW_OLD_FORMATS = ("tiering/upgrade", "tiering/stores/ledger/migrations")
FUNCTION_LINES_MAX = 70

# An erasure is deletion on request and has no undo window. The embedded servers delete their own files: incomplete
# clusters and scratch servers.
MAY_DESTROY = (
    "tiering/lifecycle/sweep",
    "tiering/backup/retention.py",
    "tiering/erasure",
    "stores",
    "tiering/backup/vault",
    "tiering/embedded",
    "tiering/upgrade/stack",
)

# (rule, file, function) → why it may.
EXCEPTIONS = {
    **{
        ("destroys", "tiering/lifecycle/tables/reattach.py", function): "its own copy, or rows as they return"
        for function in ("attach", "_attach_refused_rows", "_fill_partition")
    },
    **{
        (
            "destroys",
            "tiering/lifecycle/documents/rehydrate.py",
            function,
        ): "a read copy: the cold object is what counts"
        for function in ("_write_collection", "forget", "sweep_leftovers")
    },
    (
        "destroys",
        "tiering/lifecycle/definitions/pin.py",
        "_drop_empty_companions",
    ): "its own tables, locked and without rows",
    ("destroys", "tiering/corrections/tenants/expire.py", "_delete_range"): "the delete has a trash",
    ("destroys", "tiering/recovery/lake_move.py", "_copy_changes"): "its own copies, whose originals were deleted",
    ("destroys", "tiering/cli/corrections.py", "delete"): "the delete has a trash",
    (
        "destroys",
        "tiering/upgrade/adoption/rederive.py",
        "rederive_rows",
    ): "the delete has a trash",
    (
        "destroys",
        "tiering/tradingagents/originals/retention.py",
        "expire_superseded",
    ): "the delete has a trash",
    (
        "destroys",
        "tiering/tradingagents/originals/retention.py",
        "discard_unused",
    ): "unused for longer than any backup is kept",
    (
        "destroys",
        "tiering/tradingagents/seed/removal.py",
        "_remove_tiered_rows",
    ): "the delete has a trash",
    ("destroys", "tiering/tradingagents/seed/removal.py", "_remove_state_rows"): "samples that can be generated again",
    ("destroys", "tiering/access/client.py", "delete"): "the delete has a trash",
    (
        "destroys",
        "tiering/access/write/deleting.py",
        "run_delete",
    ): "the delete has a trash",
    ("destroys", "tiering/lifecycle/tables/saved_file.py", "unpack_saved_file"): "replaced by its verified rows",
    ("destroys", "tiering/lifecycle/tables/stored_rows.py", "_empty_unit_table"): "its own temporary table",
    ("destroys", "tiering/lifecycle/untier/tables.py", "remove_older_rows"): "rows of its own stage table",
    ("destroys", "tiering/lifecycle/untier/tables.py", "_seal_stage"): "the table of a killed run, after copying it",
    ("imports", "tiering/model/document_time.py", "_object_id_range"): "a value type, which only the driver can encode",
    ("ledger_sql", "tiering/stores/postgres/locks.py", "block_unit_changes"): "for DDL in a folder below the ledger",
    ("pure", "tiering/upgrade/readers/released_history.py", ""): "the ledger's rows as values, without the ledger",
    ("pure", "tiering/lifecycle/plan/undo.py", ""): "the ledger's rows as values, without the ledger",
    ("destroys", "tiering/backup/postgres/wal/keeper.py", "finish"): "the WAL that it staged, once that is archived",
    ("destroys", "tiering/backup/past/vault.py", "measure_clock_offset"): "the empty probe that it has just written",
    ("destroys", "tiering/backup/lake/backups.py", "refill_lost_buckets"): "its own empty markers",
    ("destroys", "tiering/recovery/compose.py", "plan"): "the lock file of a server that is down",
    ("destroys", "tiering/recovery/compose.py", "abandon"): "its own journal",
    ("destroys", "tiering/recovery/compose.py", "finish"): "its own journal",
    ("destroys", "tiering/regions/drill.py", "discard"): "forwards the call to the wrapped records",
    ("destroys", "tiering/regions/preflight.py", "_check_files_writable"): "the empty probe that it has just written",
    ("destroys", "tiering/regions/drill.py", "_fail_over"): "its own lease and notes, after the drill",
    ("destroys", "tiering/regions/mirror.py", "_apply_deletions"): "gone at home for its own whole undo window",
    ("destroys", "tiering/regions/mirror.py", "_apply_erasures"): "an erasure has no undo window",
    ("destroys", "tiering/monitor/record.py", "close"): "its own empty marker file",
    (
        "destroys",
        "tiering/backup/postgres/wal/merge.py",
        "_delete_until_locked",
    ): "ranges that a merged, verified object contains",
    ("destroys", "tiering/backup/mongo/oplog.py", "_merge_run"): "ranges that a merged, verified object contains",
    ("destroys", "tiering/backup/postgres/pgbackrest/files.py", "restore_files"): "links that it has just restored",
    ("environment", "tiering/backup/postgres/pgbackrest_backups.py", "admit_server"): "pgBackRest's own variable",
    ("environment", "tiering/embedded/processes.py", "inherited_environment"): "what a started server inherits",
    ("environment", "tiering/backup/stores/postgres/dump_programs.py", "_login_options"): "libpq's own variables",
    ("environment", "tiering/lifecycle/stores/table_rewrite.py", "_run_repack"): "libpq's own variables",
    ("environment", "tiering/config/proxies.py", "exempt_own_servers"): "the variables of every HTTP client",
    ("environment", "tiering/config/libpq.py", "ignore_client_times"): "libpq reads these variables itself",
    ("environment", "tiering/cli/main.py", "main"): "sets a variable that NumPy reads on import",
    ("environment", "tiering/stores/objects/connection.py", "load_models"): "botocore's own variable",
    ("environment", "deployments/runtime/engine.py", "main"): "standard library only, for speed: where the socket is",
    ("environment", "deployments/runtime/engine.py", "has_fork_server"): "standard library only, for speed",
    ("environment", "deployments/runtime/resident.py", "_serve_with_services"): "all of it goes to the services",
    ("environment", "deployments/demo/story.py", "_bring_up"): "a setting of its Prefect worker",
    ("environment", "deployments/runtime/engine.py", "submit"): "all of it goes to the run",
    ("environment", "deployments/runtime/worker.py", "spawn"): "all of it goes to the worker",
    (
        "environment",
        "deployments/runtime/worker.py",
        "start_fork_server",
    ): "standard library only, as engine.py: where the socket is",
    ("environment", "deployments/runtime/worker_record.py", "find_prefect_home"): "standard library only, as worker.py",
    ("environment", "deployments/runtime/unit_status.py", "take_notify_socket"): "systemd's own variable",
    ("environment", "deployments/runtime/forks.py", "_run_request"): "becomes what the worker gave the run",
    ("destroys", "tiering/process/files.py", "replace_file"): "its own half-written file",
    ("swallows", "deployments/runtime/forks.py", "preload"): "logged; each run tells by itself what is wrong",
    ("swallows", "deployments/runtime/forks.py", "fork"): "logged; the fork ends with exit code 1",
    ("swallows", "deployments/runtime/services.py", "_run_once"): "written to the service's log; it is started again",
    ("thin", "tasks/run_steps.py", ""): "it implements the library's `RunSteps` with tasks",
    ("thin", "tasks/stages.py", ""): "it wraps Prefect's states and futures, which the library cannot import",
    ("thin", "tasks/parameters.py", ""): "it extends Prefect's `Flow`",
    ("thin", "tasks/runner.py", ""): "Prefect takes a task runner as an instance of its own class",
    ("swallows", "tiering/lifecycle/runs/run.py", "run"): "the run fails at its end, naming each dataset",
    ("swallows", "deployments/demo/story.py", "play"): "prints the traceback and ends with exit code 1",
    ("swallows", "tiering/lifecycle/checkpoints/data_docs.py", "_try_render"): "the page shows the plain JSON instead",
    ("swallows", "tiering/cli/commands.py", "run"): "_usage_code raises again what it does not know",
    (
        "swallows",
        "tiering/stores/postgres/copy/parallel.py",
        "_read_pieces",
    ): "handed to the reading thread, which raises it",
    ("swallows", "tests/suites/faults/mover.py", "_be_child"): "told to the parent process, which judges it",
    (
        "swallows",
        "tests/suites/scale/campaign.py",
        "_check",
    ): "the operation fails with the traceback, and the others run",
    (
        "swallows",
        "tests/suites/soak/campaign.py",
        "check",
    ): "the check fails with the traceback, and the others still run",
    ("swallows", "tests/suites/matrix/__main__.py", "try_column"): "the cell is wrong, and has the traceback",
}


Finding = tuple[int, str]
"""Line, and what is wrong with its remedy."""


def _length(source: Source, function: ast.FunctionDef | ast.AsyncFunctionDef) -> int:
    """Count the lines of code in a body. Its docstring, comments and blank lines are free."""
    body = function.body[1:] if docstring_of(function) else function.body
    if not body:
        return 0
    lines = source.text.split("\n")[body[0].lineno - 1 : body[-1].end_lineno]
    return len([line for line in lines if line.strip() and not line.lstrip().startswith("#")])


def _longest(name: str, known: Iterator[str] | dict[str, object]) -> str | None:
    return max((k for k in known if name == k or name.startswith(f"{k}.")), key=len, default=None)


def imports(source: Source) -> Iterator[Finding]:
    """Drivers stay in their adapters, and Prefect at the edge."""
    for line, name in source.imports():
        outside = _longest(name, THIRD_PARTY)  # type: ignore[arg-type]
        if name.startswith(".") and not source.within("tasks"):  # `tiering.tasks` loads these under another name
            yield line, f"relative import of {name}: write the full path"
        elif outside and not source.within(*THIRD_PARTY[outside][0]):
            yield line, f"{name} belongs to {', '.join(THIRD_PARTY[outside][0])}: {THIRD_PARTY[outside][1]}"


def _is_pure(name: str) -> bool:
    parts = name.split(".")
    if name.startswith(PURE_READERS):
        return True
    return parts[0] == "tiering" and ("plan" in parts[2:] and parts[1] != "cli" or parts[1] == "policy")


def pure(source: Source) -> Iterator[Finding]:
    """policy/ and each feature's plan have no I/O, clock or randomness, and import nothing that has."""
    if not _is_pure(source.path.removesuffix(".py").replace("/", ".")):
        return
    for line, name in source.imports():
        is_effect = name.startswith("tiering.") and not _is_pure(name) and not _longest(name, iter(VALUES))
        if is_effect or name.split(".")[0] in (*IMPURE, *DRIVERS) or ".random" in name:
            yield line, f"a pure module may not import {name}: take the value (`now`, `seed`, text) as an argument"
    for node in source.attributes("now", "utcnow", "today", "random"):
        owner = ast.unparse(node.value)
        if owner.split(".")[-1] in ("datetime", "date", "np", "numpy"):
            yield node.lineno, f"{owner}.{node.attr} in a pure module: take `now` or `seed` as an argument"
    for line in source.calls("open"):
        yield line, "open() in a pure module: let the caller read the file and pass the text"


def environment(source: Source) -> Iterator[Finding]:
    """Only settings.py reads the environment, so that one file lists what can be configured."""
    if source.within("tiering/settings.py", *TEST_CODE):
        return
    read = [(n.lineno, f"{ast.unparse(n.value)}.{n.attr}") for n in source.attributes("environ", "getenv", "putenv")]
    for line, name in (*read, *source.imports()):
        if name in ("os.environ", "os.getenv", "os.putenv"):
            yield line, f"{name}: add a field to tiering/settings.py and pass the value on"


def destroys(source: Source) -> Iterator[Finding]:
    """Only the sweep deletes data; the stores do so on its behalf."""
    if not source.within("tiering", "tasks", "flows") or source.within(*MAY_DESTROY):
        return
    remedy = "trash it in the commit's transaction (MoveContext.record_trash), for lifecycle/sweep/ to destroy"
    for node in source.nodes:
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr in DESTROYERS:
            yield node.lineno, f".{node.func.attr}() outside lifecycle/sweep/: {remedy}"
        if isinstance(node, ast.Call) and ast.unparse(node.func).endswith(("vault.discard", "records.discard")):
            yield node.lineno, "discard() outside backup/retention.py: let retention decide, and it do it"
    for line, text in source.strings():
        if found := DESTROYING_SQL.search(text):
            yield line, f"{found[0]} outside lifecycle/sweep/: {remedy}"


def ledger_sql(source: Source) -> Iterator[Finding]:
    """All SQL on the ledger's tables is in stores/ledger/."""
    if source.within("tiering", "tasks", "flows", "deployments") and not source.within("tiering/stores/ledger"):
        for line, text in source.strings():
            for match in OWN_TABLE_SQL.finditer(text):
                if match[1] not in NOT_LEDGER_TABLES:
                    yield line, f"{match[0]}: call or extend a function of tiering/stores/ledger/"


def thin(source: Source) -> Iterator[Finding]:
    """tasks/ and flows/ have no logic of their own to test."""
    if not source.within("tasks", "flows"):
        return
    for node in source.nodes:
        if isinstance(node, ast.ClassDef):
            yield node.lineno, f"class {node.name} in tasks/ or flows/: values belong to the library"


def sizes(source: Source) -> Iterator[Finding]:
    """Functions stay within their size limit."""
    for function in source.functions:
        if (lines := _length(source, function)) > FUNCTION_LINES_MAX:
            yield function.lineno, f"{function.name} has {lines} lines, over {FUNCTION_LINES_MAX}: name its parts"


def swallows(source: Source) -> Iterator[Finding]:
    """An error is mapped, raised or handled by its name."""
    for node in source.nodes:
        if isinstance(node, ast.ExceptHandler):
            caught = ast.unparse(node.type) if node.type else "everything"
            is_broad = caught in ("everything", "Exception", "BaseException")
            # A thread's error may be handed to the one that waits for it: `.put(exc)`, `.append(exc)`.
            handed = {f"{verb}({node.name})" for verb in ("put", "append", "set_exception")}
            ends = [n for n in ast.walk(node) if isinstance(n, ast.Raise) or ast.unparse(n).split(".")[-1] in handed]
            if is_broad and not ends:
                yield node.lineno, f"swallows {caught}: catch what you expect, or raise again (`raise … from exc`)"


def speaks(source: Source) -> Iterator[Finding]:
    """The library returns results and logs messages; only programs print."""
    if source.within("tiering/cli", "deployments", *TEST_CODE):
        return
    # `python -m` on a module of the library makes it a program for that one block.
    mains = [n for n in source.nodes if isinstance(n, ast.If) and ast.unparse(n.test) == "__name__ == '__main__'"]
    for line in source.calls("print"):
        if not any(block.lineno <= line <= (block.end_lineno or 0) for block in mains):
            yield line, "print(): return it, log it, or print in the command line's module"


def honest(source: Source) -> Iterator[Finding]:
    """Tests meet real implementations: a port has one for every system, and a directory for tests."""
    for line, name in source.imports():
        if "mock" in name.split(".") or name.split(".")[-1] in ("Mock", "MagicMock", "AsyncMock"):
            yield line, f"{name}: use a real server (the `stack` fixture), a directory store or a fault proxy"
    for node in source.attributes("setattr", "patch"):
        if node.attr == "setattr" or ast.unparse(node.value) in ("mocker", "mock"):
            yield node.lineno, f"{ast.unparse(node)}: pass the behaviour in as an argument, or break a real server"


def independent(source: Source) -> Iterator[Finding]:
    """Nothing imports a test module or a conftest.py, so that each can be changed or removed alone."""
    for line, name in source.imports():
        package, *parts = name.split(".")
        if package == "tests" and any(part.startswith("test_") or part == "conftest" for part in parts):
            yield line, f"{name}: move it to a helper module beside the tests, or to tests/support/"


def explains(source: Source) -> Iterator[Finding]:
    """Every module, and every public name of the library, has a docstring."""
    module = source.nodes[0]
    if source.text.strip() and isinstance(module, ast.Module) and not docstring_of(module):
        yield 1, 'no module docstring: say in a line what it is and what it does not ("""…""")'
    if not source.within("tiering"):
        return
    owners = [n for n in source.nodes if isinstance(n, ast.Module | ast.ClassDef)]
    owners = [n for n in owners if isinstance(n, ast.Module) or not n.name.startswith("_")]
    for node in (inner for owner in owners for inner in owner.body):
        is_named = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef)
        overrides = any(isinstance(by, ast.Name) and by.id == "override" for by in getattr(node, "decorator_list", ()))
        if is_named and not node.name.startswith("_") and not overrides and not docstring_of(node):
            yield node.lineno, f"{node.name} has no docstring: what it does, in the imperative, and what it raises"


def current(source: Source) -> Iterator[Finding]:
    """Only upgrade/ and the ledger's migrations know about earlier releases."""
    if source.within(*TEST_CODE, *KNOW_OLD_FORMATS):
        return
    for line, text in enumerate(source.text.splitlines(), 1):
        if found := EARLIER_RELEASE.search(text):
            yield line, f"{found[0]}: convert the old format in tiering/upgrade/, so that this code knows only one"


RULES: tuple[Callable[[Source], Iterator[Finding]], ...] = (
    imports, pure, environment, destroys, ledger_sql, thin, sizes, swallows, speaks, honest, independent, explains,
    current,
)  # fmt: skip


def test_no_module_repeats_the_name_of_its_package() -> None:
    paths = [Path(source.path) for source in sources() if not source.path.endswith("__init__.py")]
    assert not [str(path) for path in paths if path.stem in path.parts]


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule.__name__)
def test_every_source_file_follows_the_rule(rule: Callable[[Source], Iterator[Finding]]) -> None:
    found = [(source, *finding) for source in sources() for finding in rule(source)]
    excused = {(rule.__name__, source.path, source.function_at(line)) for source, line, _ in found}
    broken = [
        f"{source.path}:{line}: {text}"
        for source, line, text in found
        if (rule.__name__, source.path, source.function_at(line)) not in EXCEPTIONS
    ]
    unused = [key for key in EXCEPTIONS if key[0] == rule.__name__ and key not in excused]
    assert not broken, f"{rule.__doc__}\n" + "\n".join(broken)
    assert not unused, f"nothing needs these any more; take them out of EXCEPTIONS: {unused}"


PLANTED = [
    (imports, "tiering/backup/a.py", "from tests.support import wait"),
    (imports, "tiering/backup/a.py", "import psycopg2"),
    (imports, "tiering/backup/a.py", "from psycopg2.extensions import cursor"),
    (imports, "tiering/backup/a.py", "def f():\n    import great_expectations as gx"),
    (imports, "tiering/backup/a.py", "from . import work"),
    (imports, "tiering/cli/lifecycle/moves.py", "from prefect import flow"),
    (imports, "tasks/a.py", "from prefect.artifacts import create_markdown_artifact"),
    (pure, "tiering/backup/plan/a.py", "from datetime import datetime\nx = datetime.now()"),
    (pure, "tiering/backup/plan/a.py", "from tiering.backup.catalogue import Catalogue"),
    (pure, "tiering/policy/a.py", "from tiering.hooks.loader import load_platform"),
    (pure, "tiering/erasure/plan.py", "import time"),
    (pure, "tiering/policy/a.py", "from random import random"),
    (pure, "tiering/policy/a.py", "x = open('f')"),
    (environment, "tiering/query/a.py", "import os\nx = os.environ['HOME']"),
    (environment, "tasks/a.py", "from os import getenv"),
    (destroys, "tiering/query/a.py", "store.delete(keys)"),
    (destroys, "tiering/lifecycle/tables/hot_to_warm.py", "def copy():\n    tables.drop(c, t)"),
    (destroys, "tiering/backup/a.py", "catalogue.vault.discard(names)"),
    (destroys, "tiering/access/a.py", 'q = f"DELETE FROM {t}"'),
    (ledger_sql, "tiering/erasure/stores/ledger.py", 'q = f"UPDATE tiering.move SET {column} = 1"'),
    (ledger_sql, "tiering/stores/lake/a.py", 'q = "SELECT 1 FROM tiering.journal JOIN tiering.hold ON true"'),
    (ledger_sql, "deployments/a.py", 'q = f"SELECT count(*) FROM tiering.{table}"'),
    (thin, "tasks/a.py", "class A: pass"),
    (sizes, "tests/a.py", "def f():\n" + "    x = 1\n" * 71),
    (swallows, "tiering/a.py", "try:\n    f()\nexcept Exception:\n    pass"),
    (swallows, "tests/a.py", "try:\n    f()\nexcept:\n    pass"),
    (swallows, "tests/a.py", "try:\n    f()\nexcept Exception as exc:\n    log.warning(exc)"),
    (speaks, "tiering/query/a.py", "print(1)"),
    (honest, "tests/a.py", "from unittest import mock"),
    (honest, "tests/a.py", "with monkeypatch.context() as patch:\n    patch.setattr(a, 'b', c)"),
    (honest, "tests/a.py", "def test(monkeypatch):\n    monkeypatch.setattr(a, 'b', c)"),
    (independent, "tests/a.py", "from tests.cli.test_commands import run"),
    (independent, "benchmarks/a.py", "from tests.cli import test_commands"),
    (current, "tiering/stores/a.py", "x = 1  # releases up to 0.4 wrote none"),
    (explains, "tiering/embedded/a.py", "x = 1"),
    (explains, "tiering/a.py", "'''A.'''\nclass A:\n    '''A.'''\n    def f(self): pass"),
]
ALLOWED = [
    ("tiering/query/a.py", "'''A.'''\nfrom psycopg2 import sql\nfrom psycopg2.extensions import connection as C"),
    ("tiering/query/a.py", "'''Says DROP TABLE only in prose.'''\nx = 'ON UPDATE OR DELETE OR'"),
    ("tiering/policy/a.py", "'''A.'''\nfrom datetime import datetime\nx = datetime(1970, 1, 1)"),
    ("tiering/stores/a.py", "'''A.'''\ntry:\n    f()\nexcept Exception as exc:\n    raise Mapped() from exc"),
    ("tests/a.py", "'''A.'''\ntry:\n    f()\nexcept Exception as exc:\n    found.append(exc)"),
    ("tests/a.py", "'''A.'''\nimport boto3, os\nprint(os.environ)"),
]


@pytest.mark.parametrize(("rule", "path", "text"), PLANTED)
def test_a_planted_violation_is_found(rule: Callable[[Source], Iterator[Finding]], path: str, text: str) -> None:
    found = list(rule(Source(path, text)))
    assert found
    assert all((rule.__name__, path, Source(path, text).function_at(line)) not in EXCEPTIONS for line, _ in found)


@pytest.mark.parametrize(("path", "text"), ALLOWED)
def test_what_is_allowed_is_not_found(path: str, text: str) -> None:
    assert [finding for rule in RULES for finding in rule(Source(path, text))] == []
