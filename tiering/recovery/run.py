"""The state that the stages of a disaster recovery test share: the inputs, the timings and the defects found."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import datetime, timedelta

from tiering import errors
from tiering.backup import StoreBackups, Vault
from tiering.model.backup import StoreName
from tiering.model.recovery import Defect, Incident, Objective, Objectives, Phase, Scope

log = logging.getLogger(__name__)

_stage_defects: ContextVar[list[Defect] | None] = ContextVar("defects of the running stage", default=None)


@dataclass(frozen=True)
class DrillKit:
    """The inputs of a disaster recovery test: the backups, the RTO and RPO targets, and the backup schedules.

    Attributes:
        cadence: The interval between scheduled backups of each system.
        unarchived: The databases that support point-in-time recovery, but whose WAL or oplog is not archived.
        await_baseline: A function that waits until production's current description has been saved, or saving has
            failed.
        recount: A function that runs the test queries on production, if it is reachable, and saves their row counts.
    """

    vault: Vault
    sources: Sequence[StoreBackups]
    objectives: Objectives
    cadence: Mapping[StoreName, timedelta]
    unarchived: frozenset[StoreName] = frozenset()
    await_baseline: Callable[[], None] = lambda: None
    recount: Callable[[], None] = lambda: None


@dataclass(kw_only=True)
class DrillFindings:
    """The timings, defects and notes that a disaster recovery test has collected so far. Thread-safe."""

    began: float = field(default_factory=time.monotonic)
    phases: list[Phase] = field(default_factory=list)
    defects: list[Defect] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    lock: threading.Lock = field(default_factory=threading.Lock)

    def elapsed(self) -> float:
        """Return the seconds since the drill started."""
        return time.monotonic() - self.began

    def add_defect(self, code: str, subject: str, text: str) -> None:
        """Record a defect."""
        defect = Defect(code, subject, " ".join(text.split()))
        with self.lock:
            self.defects.append(defect)
        if (stage_defects := _stage_defects.get()) is not None:
            stage_defects.append(defect)
        log.warning("drill: %s: %s: %s", code, subject, text)

    @contextmanager
    def stage(self) -> Iterator[list[Defect]]:
        """Yield a list that collects the defects that this thread records during the `with` block."""
        defects: list[Defect] = []
        token = _stage_defects.set(defects)
        try:
            yield defects
        finally:
            _stage_defects.reset(token)

    @contextmanager
    def phase(self, name: str, subject: str = "", code: str = "") -> Iterator[None]:
        """Time one phase of a recovery test, and record any TieringError in it as a defect instead of raising it.

        `code` overrides the defect code that would be derived from the error.
        """
        began = self.elapsed()
        try:
            yield
        except errors.TieringError as exc:
            self.add_defect(code or defect_code(exc), subject or name, str(exc))
        finally:
            self.end_phase(name, subject, began)

    def end_phase(self, name: str, subject: str, began: float) -> None:
        """Record the duration of a phase that ends now. `began` is the value of `elapsed()` at its start."""
        ended = self.elapsed()
        with self.lock:
            self.phases.append(Phase(name, subject, round(ended - began, 3), round(ended, 3)))
        log.info("drill: %s %s: %.1f s", name, subject, ended - began)


@dataclass
class DrillRun(DrillFindings):
    """The state of one running disaster recovery test (a drill).

    Attributes:
        incident_at: The time of the simulated incident, from which the RTO is measured.
        loss_until: The time from which the RPO is measured backwards: the incident, or the data corruption before it.
        answered: For each application component, the seconds until its last test query succeeded, and the query
            results.
        failed: The components for which a test query failed.
        reached: The time up to which each system's data was restored.
        ends: For each server without a WAL or oplog archive, the only time to which it is restored.
        has_platform: Whether the test includes TradingAgents-CN's own MongoDB, which was restored up to
            `platform_reached_at`.
    """

    kit: DrillKit
    objective: Objective
    incident: Incident
    scope: Scope
    seed: int
    incident_at: datetime
    loss_until: datetime
    began_at: datetime
    answered: dict[str, tuple[float, list[str]]] = field(default_factory=dict)
    failed: set[str] = field(default_factory=set)
    reached: dict[StoreName, datetime] = field(default_factory=dict)
    ends: dict[str, datetime] = field(default_factory=dict)
    has_platform: bool = False
    platform_reached_at: datetime | None = None


def defect_code(error: errors.TieringError) -> str:
    """Return the defect code for an error."""
    # The first match wins, so a subclass must precede its base class.
    kinds: tuple[tuple[type[errors.TieringError], str], ...] = (
        (errors.KeyMissing, "wrong_key"),
        (errors.CorruptCopy, "corrupt_backup"),
        (errors.VerificationError, "failed_verification"),
        (errors.MissingLibrary, "missing_extension"),
        (errors.NotFound, "missing_backup"),
        (errors.TransientError, "unavailable"),
    )
    return next((name for kind, name in kinds if isinstance(error, kind)), "restore_failed")
