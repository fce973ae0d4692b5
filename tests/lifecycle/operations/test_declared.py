"""Nothing changes rows without a declaration: a new command or flow fails here until it is listed."""

import ast
import re
from pathlib import Path

import pytest

from infra.site.commands_page import is_runnable, walk
from tests.lifecycle.operations.cases import CASES, WHEN_STOPPED
from tests.support.sources import PRODUCT, ROOT, Source, sources
from tiering.lifecycle import Operation
from tiering.model.unfinished import WorkKind
from tiering.stores.advisory_locks import LAKE_CATALOG_KEY, LEASE_SPACE, Lock

# Operation → the commands and the flows that begin it.
BEGUN_BY = {
    Operation.MOVE: "run, seed, flow hot_to_warm, flow compress, flow warm_to_cold, flow archive",
    Operation.EXPIRE: "run, flow expire",
    Operation.COMPACT: "run, compact, flow compact",
    Operation.SCRUB: "scrub, flow scrub",
    Operation.SWEEP: "run, sweep, shrink, flow sweep",
    Operation.SHRINK: "shrink",
    Operation.DELETE: "delete, seed, adopt rederive",
    Operation.CONVERT: "convert",
    Operation.UPDATE: "update",
    Operation.DISCARD: "discard",
    Operation.RESOLVE: "conflicts",
    Operation.UNTIER: "untier",
    Operation.RESUME_TIERING: "untier",
    Operation.CHANGE_WITHHELD: "withheld",
    Operation.UNDO_MOVE: "undo",
    Operation.UNDO_EXPIRY: "undo",
    Operation.UNDO_DELETE: "undo",
    Operation.UNDO_UPDATE: "undo",
    Operation.REPAIR: "repair, flow repair",
    Operation.ERASE: "erase",
    Operation.FINISH_ERASURES: "mirror",
    Operation.REAPPLY_ERASURES: "reconcile",
    Operation.RECONCILE: "reconcile, lake move, recover, rebuild, failover, failback, guard, "
    "flow reconcile, flow recover, flow failover, flow failback",
    Operation.ADOPT: "adopt copy, adopt follow, adopt restore, adopt switch, adopt back, flow adopt",
    Operation.TRIM: "gateway trim, flow trim",
    Operation.RECALL: "gateway recall, gateway rebuild",
}

# Why no declaration is needed → the commands and the flows.
UNDECLARED = {
    "writes to the hot tier, as an application does": "load, files put, gateway",
    "replaces whole servers, which then diverge until they are reconciled": "restore, recover-compose",
    "removes the ledger, and refuses while any row is tiered": "uninstall",
    "changes the schema, or what the ledger says about rows": """install, enum-migration begin, enum-migration end,
        release, confirm-date,
        hold place, hold lift, take-over, placement, rehydrate, objects restore, lake register, lake unregister,
        flow placement, flow rehydrate, flow rehydrate_objects""",
    "changes only backups, or scratch servers": """backup, backups init, backups copy, backups retention,
        backups accept-loss, backups verify, stream postgresql, stream mongodb, wal-push, wal-fetch, drill, heartbeat,
        flow backup, flow backup_retention, flow log_gaps, flow dr_drill, flow test_restore, flow region_drill""",
    "changes only servers, settings or the cache": """up, down, systemd, deploy, demo, init, stack up, stack down,
        lake init, stack stop, stack start, servers install, servers lock, secrets change, schedules export,
        warm-cache, preload train,
        sessions rebalance, scale apply, monitor, alerts silence, alerts test, flow autoscale, flow warm_cache,
        flow train_preload, flow collect_reads, flow replication""",
    "only reads": """status, docs, help, secrets, backups, policies lint, schedules, stack status, servers verify,
        adopt survey, adopt verify, query, files list, files get, lake tables, lake serve, plan, explain, results list,
        results show, gateway status, objects list, objects status, hold list, backups list, evidence verify,
        evidence list, evidence key, regions, preload show, sessions show, scale show, scale plan, health, doctor,
        grants,
        fsck, alerts list, alerts rules, alerts dashboard""",
}

ENTRY_CALLS = ("hold_session_lock", "require_current_holds", "require_reconciled", "invalidate_cache", "advance_marks")
# The files that make one of these calls themselves, and why.
OWN_CALLS = {
    "lifecycle/operations/entry.py": "the entry point",
    "lifecycle/compliance/holds.py": "holds are placed and lifted even while the stores diverge",
    "lifecycle/compliance/audit.py": "an anchor of the audit trail is named after a mark",
    "lifecycle/lake/registrations.py": "a registration changes no row",
    "lifecycle/resolve.py": "decides whether a run resolves a conflict at all",
    "lifecycle/untier/api.py": "each unit's commit names a mark",
    "lifecycle/untier/tables.py": "only a foreign key's ON DELETE makes an untier change rows",
    "lifecycle/undo/undo_unit.py": "the mark must precede the commit in the ledger",
    "lifecycle/maintenance/convert.py": "a preview",
    "lifecycle/stores/stage_tables.py": "a lost reservation restarts one copy, not the operation",
    "lifecycle/cache.py": "its lock excludes nothing, and only shows that a writer is alive",
    "corrections/unfinished.py": "its lock excludes nothing, and only shows that a delete is running",
    "corrections/unfinished_undo.py": "its lock shows that an undo of several steps is running",
    "erasure/rounds.py": "the marks and the cache must precede the certificate",
    "repair/api.py": "refuses before the side copy is restored, which takes long",
    "recovery/reconcile/api.py": "the cache must precede the commit that lets moves resume",
    "recovery/lake_move.py": "a resumed move has itself declared the divergence",
    "recovery/recover.py": "a recovery replaces servers",
    "recovery/finish.py": "a recovery replaces servers",
    "regions/reconcile.py": "a failover replaces servers",
    "recovery/heartbeat.py": "the other stores need heartbeats while its lock is lost",
    "onboarding/uninstall.py": "it removes the marks",
    "ingest/cache_invalidation.py": "an application's writes invalidate their own keys",
    "tradingagents/seed/api.py": "samples are written as an application writes",
    "tradingagents/originals/lock.py": "an erasure and a backup wait for an adoption",
    "tradingagents/originals/store.py": "repeated for each batch that may be trimmed",
}


def split_names(text):
    return {name.strip() for name in text.split(",")}


def list_commands_and_flows():
    names = {path.removeprefix("tiering ") for path, command in walk() if is_runnable(command)}
    for source in sources():
        for function in source.functions if source.within("flows") else ():
            if any(ast.unparse(decorator).startswith("flow(") for decorator in function.decorator_list):
                names.add(f"flow {function.name}")
    return names


def list_product():
    return [source for source in sources() if source.within(*PRODUCT)]


def find_calls(source, names):
    for node in source.nodes:
        if isinstance(node, ast.Call) and (getattr(node.func, "id", "") or getattr(node.func, "attr", "")) in names:
            yield node


def find_unnamed_locks(source):
    """Yield the line of each advisory lock whose key is spelled where it is taken."""
    for call in find_calls(source, ("take_advisory_lock", "hold_session_lock")):
        if not re.search(r"\bLock\.[A-Z_]+\b|\(key,", ast.unparse(call)):
            yield call.lineno
    for line, text in source.strings():
        if re.search(r"advisory\w*\((hashtext\w*\()?['\d]", text):
            yield line


def test_every_command_and_flow_begins_an_operation_or_says_why_not():
    declared = set().union(*map(split_names, BEGUN_BY.values()))
    excused = set().union(*map(split_names, UNDECLARED.values()))
    assert not declared & excused
    assert declared | excused == list_commands_and_flows(), "see 'An operation that changes rows' in extending.md"


def test_every_operation_is_begun_somewhere_and_has_a_case():
    begun = set()
    for source in list_product():
        for call in find_calls(source, ["begin_operation"]):
            begun.update(re.findall(r"Operation\.([A-Z_]+)", ast.unparse(call)))
    assert begun == {operation.name for operation in Operation}
    assert set(CASES) == set(BEGUN_BY) == set(Operation)


def test_every_operation_says_how_it_is_shown_when_it_stops_halfway():
    assert set(WHEN_STOPPED) == set(Operation), "test_matrix.py checks each entry"
    # The application's delete begins a cascade, and any operation can leave keys unindexed.
    assert set(WorkKind) - {WorkKind.CASCADE, WorkKind.KEYS} <= set(WHEN_STOPPED.values())


def test_no_operation_assembles_its_own_checks():
    paths = set()
    for source in list_product():
        if not source.within("tiering/access") and any(find_calls(source, ENTRY_CALLS)):  # the client checks its reads
            paths.add(source.path.removeprefix("tiering/"))
    assert paths == OWN_CALLS.keys(), "declare it in tiering/lifecycle/operations/, and use begin_operation"


def test_every_lock_is_named_in_one_module():
    assert [(source.path, line) for source in list_product() for line in find_unnamed_locks(source)] == []
    in_scripts = set()
    for script in Path(ROOT, "tiering", "sql").glob("*.sql"):
        in_scripts.update(re.findall(r"advisory\w*\(hashtextextended\('([^']+)'", script.read_text()))
    assert in_scripts == {Lock.MARKER.format(""), Lock.AUDIT_CHAIN}


@pytest.mark.parametrize(
    "text",
    ["take_advisory_lock(c, 'tiering.a')", "db.hold_session_lock(name)", "q = 'SELECT pg_advisory_lock(7)'"],
)
def test_a_lock_without_a_name_is_found(text):
    assert list(find_unnamed_locks(Source("tiering/a.py", text))) == [1]


def test_the_released_keys_are_unchanged():
    released = """reconcile, repair, erase, adopt, discard a, resolve conflicts of a, shrink, untier a, convert a,
        fill a, heartbeat, kept side copy, steps, install, tiering_lake, redefine.a, columns.a, holds, disk_budget,
        kept.a, moved.a, rehydrate.a, rehydrate.a.b, sweep.a, publish.a, marker.a, audit_chain"""
    assert {f"tiering.{name}" for name in split_names(released)} <= {lock.format("a", "b") for lock in Lock}
    assert (1_879_048_192, int.from_bytes(b"tierlake")) == (LEASE_SPACE, LAKE_CATALOG_KEY)
