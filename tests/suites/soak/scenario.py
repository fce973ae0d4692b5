"""What a soak does, and when: the rows' clock, the policy with its schedules, and the faults.

The shortest unit is an hour. The rows are therefore dated in the past, by a clock that takes a few minutes for an hour,
and the policy's ages shrink as that clock catches up. Units come due at the same points of every soak.
An `hour` is a unit's number on that clock: the writers begin in hour 0, and the history is negative.
"""

from __future__ import annotations

import random
from dataclasses import dataclass
from datetime import UTC, datetime
from enum import StrEnum

HOUR = 3600
WARM_HOURS = 1
COLD_HOURS = 2
LAST_EXPIRED_HOUR = -4
"""Only history expires, because an expiry would hide what a fault has done to the other rows."""

LOOKAHEAD_SECONDS = 300
"""The policy is written for a slightly later time, so that nothing comes due early when the real hour ends."""

DATASETS = ("orders", "order_items", "readings", "clicks")
TO_WARM = "hot-to-warm/shop"
EXPIRE = "expire/shop"
ROUND_MINUTES = 5
ROUND = {TO_WARM: 4, "warm-to-cold/shop": 6, EXPIRE: 7}
"""The deployments that run in every round, each with a minute of the soak in which it does."""
SWEEP = "sweep/all"
BACKUPS = ("backup/postgresql-full", "backup/mongodb-full", "backup/lake-full")
DRILL = "dr-drill/tier-1"
LOG_GAPS = "log-gaps/all"
"""A service starts this one when an archive falls behind or catches up."""
DEPLOYMENTS = (*ROUND, SWEEP, *BACKUPS, DRILL)

POLICY = """\
shop: {{hot_to_warm: {warm}h, warm_to_cold: {cold}h, retention: {retention}h}}
sweep: {{undo_window: 0h, grace: 1h, restore_window: 0h}}
datasets:
  orders: {{class: shop, table: public.orders, time_column: created_at, key: [id], unit: 1h, late: replace}}
  order_items: {{parent: orders, table: public.order_items, key: [id]}}
  readings: {{class: shop, table: public.readings, time_column: created_at, key: [id, created_at], unit: 1h,
             late: replace}}
  clicks: {{class: shop, collection: clicks, late: replace, time_column: created_at, key: [_id], unit: 1h,
    fields: {{id: long, amount: long}}}}
backup_strategy:
  postgresql: {{full: daily {postgresql:%H:%M} UTC, log: continuous, retention: 7d}}
  mongodb: {{full: daily {mongodb:%H:%M} UTC, log: continuous, retention: 7d}}
  lake: {{full: daily {lake:%H:%M} UTC, retention: 7d}}
disaster_recovery:
  tiers:
    1: {{components: [postgresql_primary, mongodb, archival_data], rto: 1d, rpo: 1d}}
schedules:
  dr-drill/tier-1: {{cron: "{drill}", parameters: {{quick: true}}}}
  backup-retention/all: off
  compact/all: off
  log-gaps/all: off
  scrub/all: off
"""


class FaultKind(StrEnum):
    """A soak of one server has the first four, and a longer one continues down to `CLUSTER_FAULTS`."""

    KILL_WORKER = "kill the worker"
    KILL_POSTGRES = "kill PostgreSQL"
    STOP_S3 = "stop the object store"
    KILL_STACK = "kill the stack"
    KILL_S3 = "kill the object store"
    STOP_POSTGRES = "stop PostgreSQL"
    STOP_STACK = "stop the stack"
    SWITCH_OVER = "switch over"
    FAIL_OVER = "fail over"
    RESTART_WITHOUT_S3 = "restart PostgreSQL while the object store is down"
    FREEZE_WORKER = "freeze a move"
    KILL_MONGO = "kill MongoDB's primary"


CLUSTER_FAULTS = (
    FaultKind.SWITCH_OVER,
    FaultKind.FAIL_OVER,
    FaultKind.RESTART_WITHOUT_S3,
    FaultKind.FREEZE_WORKER,
    FaultKind.KILL_MONGO,
)


@dataclass(frozen=True)
class Scenario:
    """All times are seconds since the epoch."""

    seed: int
    minutes: int
    began_at: float
    is_cluster: bool = False

    @property
    def last_hour(self) -> int:
        return min(max(1, self.minutes // 8), 12)

    @property
    def retention_hours(self) -> int:
        return self.last_hour - LAST_EXPIRED_HOUR - 1

    @property
    def history_hours(self) -> list[int]:
        """The hours that have rows from the start. The first is already past its retention."""
        return [-self.retention_hours - 1, *range(LAST_EXPIRED_HOUR, 1)]

    @property
    def hours(self) -> list[int]:
        return [*self.history_hours, *range(1, self.last_hour + 1)]

    def time_at(self, share: float) -> float:
        """Return the time at which this share of the soak has passed."""
        return self.began_at + share * self.minutes * 60

    def hour_at(self, now: float) -> int:
        """Read the rows' clock, which stops in the last hour."""
        share = (now - self.began_at) / (self.minutes * 60)
        return min(int(share * (self.last_hour + 1)), self.last_hour)

    def begin_of(self, hour: int) -> int:
        """Return the time of an hour's first possible row. The last hour has ended before the soak begins."""
        return (int(self.began_at // HOUR) - self.last_hour - 1 + hour) * HOUR

    def hour_of(self, created_at: int) -> int:
        return (created_at - self.begin_of(0)) // HOUR

    def final_tier(self, hour: int) -> str:
        """Return the tier in which a unit belongs at the end."""
        age_hours = self.last_hour - hour - 1
        for tier, hours in (("expired", self.retention_hours), ("cold", COLD_HOURS), ("warm", WARM_HOURS)):
            if age_hours >= hours:
                return tier
        return "hot"

    def policy(self, now: float) -> str:
        """Return the policy for this moment, whose ages count from the rows' clock."""
        times = {}
        for name, share in (("lake", 0.3), ("postgresql", 0.4), ("mongodb", 0.5), ("drill", 0.8)):
            # A short soak does not bring these forward, or the drill could come before the first backups.
            times[name] = datetime.fromtimestamp(self.began_at + share * max(self.minutes, 20) * 60, UTC)
        drill = "{0.minute} {0.hour} * * *".format(times.pop("drill"))
        if self.is_cluster:  # nobody repeats an interrupted run, so these recur too
            drill = self._cron(10, 2 * ROUND_MINUTES)
        real_hour = self.hour_of(int(now + LOOKAHEAD_SECONDS))
        lag_hours = real_hour - self.hour_at(now)
        retention_hours = real_hour - LAST_EXPIRED_HOUR - 1  # it never shrinks, which would raise an alert
        text = POLICY.format(
            warm=WARM_HOURS + lag_hours, cold=COLD_HOURS + lag_hours, retention=retention_hours, drill=drill, **times
        )
        if self.is_cluster:
            for minute, name in enumerate(BACKUPS, start=7):
                text += self._schedule(name, minute, 2 * ROUND_MINUTES)
        for name, minute in ROUND.items():
            text += self._schedule(name, minute, ROUND_MINUTES)
        return text + self._schedule(SWEEP, 8, 2 * ROUND_MINUTES)

    def _schedule(self, name: str, minute: int, interval_minutes: int) -> str:
        return f'  {name}: "{self._cron(minute, interval_minutes)}"\n'

    def _cron(self, minute: int, interval_minutes: int) -> str:
        first_minute = (int(self.began_at // 60) + minute) % interval_minutes
        return f"{first_minute}-59/{interval_minutes} * * * *"

    def draw_faults(self, count: int) -> list[tuple[float, FaultKind]]:
        """Draw the faults and their earliest times. The last third of the soak is left for catching up."""
        dice = random.Random(self.seed)
        kinds = ([kind for kind in FaultKind if (kind in CLUSTER_FAULTS) == self.is_cluster] * count)[:count]
        dice.shuffle(kinds)
        kinds.sort(key=lambda kind: kind is not FaultKind.FREEZE_WORKER)  # it needs a partition that is still due
        if self.is_cluster:  # the rebuild after a failover would remove the slot that a switchover has left
            kinds.append(FaultKind.SWITCH_OVER)
        return [(self.time_at(0.15 + 0.5 * (index + dice.random()) / count), kind) for index, kind in enumerate(kinds)]
