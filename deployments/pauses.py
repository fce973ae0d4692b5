"""Reapply users' pauses in Prefect after Prefect's database has been restored to an earlier time.

Prefect's database is usually in the PostgreSQL server that Tiering recovers, so a recovery would undo recent pauses.
Whenever the pauses change, Tiering therefore saves them in the backup repository under a new version number, and also
stores that number in a Prefect variable. If the variable is behind the repository, the database has been restored (by
any tool), and the saved pauses are applied again. This module only pauses, and never resumes anything.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from urllib.parse import quote

from tiering import errors
from tiering.backup import Vault, api, open_vault
from tiering.config.prefect_api import TAG, Entry, PrefectServer
from tiering.settings import Settings, load_settings

VARIABLE = "tiering_pauses"
PREFIX = "pauses/"


@dataclass(frozen=True)
class PauseSwitch:
    """A Prefect object that can be paused: a deployment, schedule, work pool or work queue.

    A PATCH request to `path` with `pause_body` pauses it.
    """

    is_paused: bool
    path: str
    pause_body: Entry
    deployment_id: str = ""
    schedule_id: str = ""


@dataclass(frozen=True)
class SavedPauses:
    """The names of the paused Prefect objects, as saved in the backup repository.

    `awaited` lists objects that were paused, but are missing from the restored database until the next deploy.
    """

    paused: frozenset[str] = frozenset()
    awaited: frozenset[str] = frozenset()


class PauseKeeper:
    """Saves Prefect's pauses in the backup repository, and reapplies them after a restore.

    The repository is accessed only if something in Prefect has changed since the last call.
    """

    def __init__(self, report: Callable[[str], None]) -> None:
        self._report = report
        self._last_seen: tuple[int, dict[str, PauseSwitch]] | None = None
        self._last_error = ""

    def sync(self, server: PrefectServer) -> None:
        """Reapply the pauses that a restore undid, and save the current pauses if they have changed.

        Errors are reported instead of raised.
        """
        try:
            if settings := _load_backup_settings():
                self._sync(server, settings)
            self._last_error = ""
        except errors.TieringError as exc:
            if str(exc) != self._last_error:
                self._report(
                    "Tiering could not compare the paused schedules with its backups. After a recovery, check "
                    f"which schedules are paused. {exc}"
                )
            self._last_error = str(exc)

    def _sync(self, server: PrefectServer, settings: Settings) -> None:
        # The number is read first and written last, so a process that sees the newest one also sees its pauses.
        server_number = _read_number(server)
        switches = read_switches(server)
        if not switches or (server_number, switches) == self._last_seen:
            return
        vault = open_vault(settings)
        records = _list_records(vault)
        number = int(records[-1].removeprefix(PREFIX)) if records else 0
        is_restored = server_number < number
        saved = _read_record(vault, records[-1]) if records else SavedPauses()

        due: frozenset[str] = frozenset()
        if saved is not None:
            due = saved.awaited | saved.paused if is_restored else saved.awaited
        elif is_restored:
            self._report(
                "Prefect's database was restored, and the saved list of paused schedules cannot be decrypted. "
                "Pause those schedules again yourself."
            )
        for name in sorted(due.intersection(switches)):
            _pause(server, switches[name])
            if not switches[name].is_paused:
                self._report(f"paused the {name} again: it was paused before the recovery")

        paused = frozenset(name for name, switch in switches.items() if switch.is_paused or name in due)
        current = SavedPauses(paused, due.difference(switches))
        if current != saved:
            number = max(number, server_number) + 1
            document = {"paused": sorted(current.paused), "awaited": sorted(current.awaited)}
            try:
                vault.put(f"{PREFIX}{number:010d}", json.dumps(document).encode())
            except errors.AlreadyExists:  # another process is doing the same
                return
        if number > server_number:
            _write_number(server, number)
        elif not due.intersection(switches):
            self._last_seen = (server_number, switches)
        if current != saved and records[:-1]:  # another process may be reading the last one
            vault.discard(records[:-1])


def read_switches(server: PrefectServer) -> dict[str, PauseSwitch]:
    """Read the pause state of Tiering's deployments and of their schedules, work pools and queues.

    The result is keyed by names that stay the same across deploys.
    """
    switches = {}
    queues = set()
    for name, deployment in server.own_deployments_by_name().items():
        path = f"/deployments/{deployment['id']}"
        switches[f"deployment {name}"] = PauseSwitch(deployment["paused"], path, {"paused": True}, deployment["id"])
        for schedule in deployment["schedules"]:
            schedule_path = f"{path}/schedules/{schedule['id']}"
            switches[f"schedule {schedule['slug'] or schedule['id']} of {name}"] = PauseSwitch(
                not schedule["active"], schedule_path, {"active": False}, deployment["id"], schedule["id"]
            )
        if deployment["work_pool_name"]:
            queues.add((deployment["work_pool_name"], deployment["work_queue_name"]))

    paths = {}
    for pool, queue in queues:
        paths[f"work pool {pool}"] = f"/work_pools/{quote(pool)}"
        paths[f"work queue {queue} of {pool}"] = f"/work_pools/{quote(pool)}/queues/{quote(queue or 'default')}"
    for name, path in paths.items():
        with suppress(errors.NotFound):
            switches[name] = PauseSwitch(server.request("GET", path)["is_paused"], path, {"is_paused": True})
    return switches


def _pause(server: PrefectServer, switch: PauseSwitch) -> None:
    """Pause a Prefect object, and delete the pending runs that its schedules have created.

    Prefect itself would keep the overdue runs.
    """
    if not switch.is_paused:
        server.request("PATCH", switch.path, switch.pause_body)
    if not switch.deployment_id:
        return
    filters = {"deployment_id": {"any_": [switch.deployment_id]}, "state": {"type": {"any_": ["SCHEDULED"]}}}
    for run in server.read_all("flow_runs", flow_runs=filters):
        creator_id = (run["created_by"] or {}).get("id")
        if run["auto_scheduled"] and not run["run_count"] and switch.schedule_id in ("", creator_id):
            with suppress(errors.NotFound):
                server.request("DELETE", f"/flow_runs/{run['id']}")


def _load_backup_settings() -> Settings | None:
    """Load the settings, or return None if backups are off or the settings are available only on the workers."""
    try:
        settings = load_settings()
    except errors.SettingsError:
        return None
    return settings if settings.backup_key and api.backed_up_stores(settings) else None


def _list_records(vault: Vault) -> list[str]:
    try:
        return [stat.key for stat in vault.list_objects(PREFIX) if stat.key.removeprefix(PREFIX).isdecimal()]
    except errors.NotFound:  # `tiering install` has not created the bucket yet
        return []


def _read_record(vault: Vault, name: str) -> SavedPauses | None:
    """Read a record; None if it is damaged, or its key has been retired."""
    try:
        document = json.loads(vault.read(name))
    except errors.KeyMissing, errors.CorruptCopy:
        return None
    return SavedPauses(frozenset(document["paused"]), frozenset(document["awaited"]))


def _read_number(server: PrefectServer) -> int:
    variable = server.find("/variables/name", VARIABLE)
    if variable is None:
        return 0
    if TAG not in variable["tags"] or not isinstance(variable["value"], int):
        raise errors.AlreadyExists(
            "use the Prefect variable",
            VARIABLE,
            "a variable with this name exists, but was not set by Tiering",
            "Rename that variable in Prefect.",
        )
    return variable["value"]


def _write_number(server: PrefectServer, number: int) -> None:
    try:
        server.request("PATCH", f"/variables/name/{VARIABLE}", {"value": number})
    except errors.NotFound:
        server.request("POST", "/variables/", {"name": VARIABLE, "value": number, "tags": [TAG]})
