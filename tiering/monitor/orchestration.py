"""Check the Prefect server's login, version, workers and Secret blocks, for `tiering doctor` and `tiering deploy`."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from contextlib import closing
from pathlib import Path

from tiering import errors
from tiering.config.prefect_api import (
    BLOCK,
    URL,
    PrefectServer,
    client_version,
    is_embedded,
    is_reference,
    parse_version,
    read_mark,
)
from tiering.embedded import StackState, is_running
from tiering.model.text import plural
from tiering.monitor.plan.doctor import DoctorRemark, DoctorVerdict, summarize_faults
from tiering.settings import load_prefect_server, read_block, read_variables

PREFECT = "prefect"
SECRETS = "secrets"


def examine_prefect(stack_dir: Path = Path(".stack")) -> Iterator[DoctorRemark]:
    """Check the Prefect server, if one is configured, and the Secret blocks that settings refer to."""
    lines, exported = read_variables()
    variables = (lines | exported).items()
    references = {name: value for name, value in variables if name.startswith("TIERING_") and is_reference(value)}
    if server := load_prefect_server():
        try:
            with closing(server):
                yield from check_version(server.check())
                yield from check_setup(server)
                yield from _check_deployments(server, is_running(StackState(stack_dir).process("prefect-worker")))
        except errors.TieringError as exc:
            is_own_server = is_embedded(lines) and lines[URL] == server.variables[URL]
            remedy = "Run `tiering up`." if is_own_server else exc.hint
            yield DoctorRemark(PREFECT, "answer", DoctorVerdict.PROBLEM, f"{exc.subject}: {exc.cause}", remedy)
            if references:
                text = f"the stores were not checked: {', '.join(references)} cannot be read without Prefect"
                yield DoctorRemark(PREFECT, SECRETS, DoctorVerdict.PROBLEM, text, remedy)
            return
    if references:
        ok_text = f"{plural(len(references), 'setting')} read from Secret blocks"
        yield from summarize_faults(
            PREFECT, SECRETS, DoctorVerdict.PROBLEM, _unreadable_blocks(references.items()), ok_text
        )


def check_deployed_server(server: PrefectServer, version: str, pools: Collection[str]) -> list[DoctorRemark]:
    """Check what `tiering deploy` cannot set up itself: the Prefect server's version, settings and workers."""
    return [*check_version(version), *check_setup(server), *check_workers(server, pools)]


def check_version(version: str) -> Iterator[DoctorRemark]:
    """Warn if a supported Prefect server is older than the client, or from a newer release series.

    Prefect advises against a server that is older than its client.
    """
    our_version = client_version()
    if () < parse_version(version) < parse_version(our_version):
        text = f"the Prefect server has version {version}, older than the client's {our_version}"
        yield DoctorRemark(PREFECT, "version", DoctorVerdict.LIMIT, text, f"Upgrade it to {our_version} or later.")
    elif parse_version(version)[:2] > parse_version(our_version)[:2]:
        text = f"Prefect {version}: this version is untested, and newer than the client's {our_version}"
        yield DoctorRemark(PREFECT, "version", DoctorVerdict.LIMIT, text)
    else:
        yield DoctorRemark(PREFECT, "version", DoctorVerdict.OK, f"Prefect {version}")


def check_setup(server: PrefectServer) -> Iterator[DoctorRemark]:
    """Warn if `.env` contains the embedded Prefect server's settings while another server is in use.

    Flow runs read that file, and would apply the settings to the other server.
    """
    lines, _ = read_variables()
    if is_embedded(lines) and not (lines[URL] == server.variables[URL] and lines[URL].startswith("http://127.0.0.1:")):
        text = "`.env` has the login and CA bundle of the embedded Prefect server, and flow runs read that file"
        yield DoctorRemark(
            PREFECT, "settings", DoctorVerdict.LIMIT, text, "Run `tiering up`, or remove its PREFECT_* lines."
        )


def check_workers(
    server: PrefectServer, pools: Iterable[str], starting: Collection[str] = ()
) -> Iterator[DoctorRemark]:
    """Report whether each Prefect work pool can start runs. It cannot if it is paused or has no online worker.

    For the pools in `starting`, `tiering up` has just started a worker, which takes a few seconds to come online.
    """
    for name in pools:
        pool = server.find("/work_pools", name)
        subject = f"the work pool {name}"
        workers = server.online_workers(name) if pool else []
        if pool and pool["is_paused"]:
            remedy = f"Run `prefect work-pool resume {name}`."
            yield DoctorRemark(PREFECT, "workers", DoctorVerdict.PROBLEM, f"{subject} is paused", remedy)
        elif pool and pool["type"].endswith((":push", ":managed")):
            yield DoctorRemark(PREFECT, "workers", DoctorVerdict.NOT_CHECKED, f"{subject} starts runs without a worker")
        elif workers:
            yield DoctorRemark(
                PREFECT, "workers", DoctorVerdict.OK, f"{subject} has {plural(len(workers), 'online worker')}"
            )
        elif name in starting:
            remedy = "If the worker stays offline, read logs/prefect-worker.log in the stack's directory."
            yield DoctorRemark(
                PREFECT, "workers", DoctorVerdict.LIMIT, f"the worker of {subject} is not online yet", remedy
            )
        else:
            remedy = f"Run `prefect worker start --pool {name}`."
            yield DoctorRemark(PREFECT, "workers", DoctorVerdict.PROBLEM, f"{subject} has no online worker", remedy)


def _check_deployments(server: PrefectServer, has_own_worker: bool) -> Iterator[DoctorRemark]:
    if not (deployments := server.read_own_deployments()):
        yield DoctorRemark(
            PREFECT, "deployments", DoctorVerdict.LIMIT, "no flows are deployed there", "Run `tiering deploy`."
        )
    starting = [mark["pool"] for entry in deployments if has_own_worker and (mark := read_mark(entry))]
    yield from check_workers(
        server, sorted({entry["work_pool_name"] for entry in deployments if entry["work_pool_name"]}), starting
    )
    references = {
        item
        for entry in deployments
        for item in (entry["job_variables"].get("env") or {}).items()
        if BLOCK.search(str(item[1]))
    }
    for text, remedy in _unreadable_blocks(sorted(item for item in references if BLOCK.fullmatch(item[1]))):
        yield DoctorRemark(PREFECT, "deployments", DoctorVerdict.PROBLEM, text, remedy)


def _unreadable_blocks(references: Iterable[tuple[str, str]]) -> Iterator[tuple[str, str]]:
    for name, reference in references:
        try:
            read_block(name, reference)
        except errors.SettingsError as exc:
            yield f"{name}: {exc.cause}", exc.hint
