"""Check for `tiering doctor` that the external Iceberg catalogs point to the current versions of the tables."""

from __future__ import annotations

import shlex
from collections.abc import Iterator

from tiering import errors
from tiering.lifecycle.lake import read_catalog_states
from tiering.monitor.plan.doctor import DoctorRemark, DoctorVerdict
from tiering.stores.ledger.registrations import list_registrations
from tiering.stores.opening import Stores

_FINDINGS = {
    "unreadable": (DoctorVerdict.PROBLEM, "queries of these tables fail, because their metadata files were deleted"),
    "behind": (DoctorVerdict.PROBLEM, "the catalog is behind, so queries see an old version of these tables"),
    "absent": (DoctorVerdict.LIMIT, "these tables are not registered yet"),
}


def check_catalogs(stores: Stores) -> Iterator[DoctorRemark]:
    """Report each registered catalog that is behind, unreachable, or not configured on this machine."""
    for name, namespace in list_registrations(stores.warm):
        server = f"{name}.{namespace}"
        try:
            states = read_catalog_states(stores, name, namespace)
        except errors.SettingsError as exc:  # another machine may refresh it
            text = f"this machine can neither check nor refresh the catalog: {exc.cause}"
            yield DoctorRemark(server, "catalog", DoctorVerdict.NOT_CHECKED, text, exc.hint)
            continue
        except errors.TieringError as exc:
            yield DoctorRemark(server, "catalog", DoctorVerdict.PROBLEM, f"{exc.subject}: {exc.cause}", exc.hint)
            continue
        command = shlex.join(["tiering", "lake", "register", name, "--namespace", namespace])
        remedy = f"Run `{command}`, and check that every worker has the setting TIERING_ICEBERG_CATALOGS."
        for state, (verdict, text) in _FINDINGS.items():
            if tables := [table for table in states if states[table] == state]:
                yield DoctorRemark(server, "catalog", verdict, f"{text}: {', '.join(tables)}", remedy)
        if set(states.values()) <= {"current"}:
            yield DoctorRemark(server, "catalog", DoctorVerdict.OK, "every table's entry names its current metadata")
