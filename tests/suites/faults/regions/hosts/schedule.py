"""The faults. Each begins with a healthy primary and standby, and ends when the operator has them again."""

from __future__ import annotations

import itertools
import os
import signal
import time
from random import Random

from tests.suites.faults.regions.hosts.checker import STORES
from tests.suites.faults.regions.hosts.clients import delete_row, insert_old_rows
from tests.suites.faults.regions.hosts.host import Host, Stuck, wait_for
from tests.suites.faults.regions.hosts.operations import SERVICES, Operator

DATASETS = {"postgresql": "events", "mongodb": "clicks"}
_months = itertools.count()


class Schedule:
    """Draws faults from a seed. `fence_after` is how many seconds a primary may write without a lease renewal."""

    def __init__(self, operator: Operator, seed: int, fence_after: float) -> None:
        self.operator = operator
        self.random = Random(seed)
        self._network = operator.network
        self._fence_after = fence_after

    def run(self) -> None:
        """Run a disturbance and the loss of the primary, in either order, and sometimes a planned switchover."""
        steps = [
            self.random.choice([self.disturb, self.disturb, self.disturb, self.restart_guard_and_lose_witness]),
            self.random.choice([self.isolate_primary, self.switch_primary_off]),
        ]
        if self.random.random() < 0.5:
            steps.append(self.switch_over)
        self.random.shuffle(steps)
        for step in steps:
            step()
        if self.random.random() < 0.2:
            self.restart_mirror_without_standby()

    def disturb(self) -> None:
        """Cause two faults at once. Together they may fence the primary, or start an automatic failover."""
        operator = self.operator
        began = time.time()
        self._start_jobs()
        faults = ["cut", "cut", "pause witness", "restart guard", "switch off"]
        for fault in self.random.sample(faults, 2):
            host = self.random.choice([operator.primary, operator.primary, operator.standby])
            if fault == "cut":
                source, target = self.random.sample([operator.primary, operator.standby, operator.witness], 2)
                is_one_way = self.random.random() < 0.5
                operator.log(f"cut {source.name} {'->' if is_one_way else '<->'} {target.name}")
                self._network.cut(source.name, target.name, is_one_way=is_one_way)
            elif fault == "pause witness":
                operator.log("pause the witness")
                os.kill(operator.witness.servers["s3"], signal.SIGSTOP)
            elif fault == "restart guard" and host.is_on:
                self._restart_guard(host, self.random.choice([signal.SIGTERM, signal.SIGKILL]))
            elif fault == "switch off":
                operator.log(f"switch {host.name} off")
                host.switch_off()
        time.sleep(self.random.uniform(0.3, 1.4) * self._fence_after)
        self._end_faults()
        self._recover(began)

    def restart_guard_and_lose_witness(self) -> None:
        """Cut the witness off just when the watchdog of the previous guard is due."""
        operator = self.operator
        began = time.time()
        self._restart_guard(operator.primary, signal.SIGTERM)
        time.sleep(self._fence_after - 7)
        operator.log(f"cut {operator.primary.name} <-> {operator.witness.name}")
        self._network.cut(operator.primary.name, operator.witness.name)
        time.sleep(12)
        self._end_faults()
        self._recover(began)

    def restart_mirror_without_standby(self) -> None:
        """Start the mirror while the standby's S3 server refuses connections."""
        operator = self.operator
        operator.log(f"restart the mirror while the S3 server of {operator.standby.name} is down")
        operator.primary.stop_service("mirror")
        operator.standby.kill_server("s3")
        operator.start_services()
        wait_for(lambda: operator.primary.services["mirror"].read("err"), "the mirror's report of the outage")
        operator.standby.start_s3()
        operator.await_replicas()
        operator.check_services()

    def isolate_primary(self) -> None:
        """Cut the primary off while it moves rows. Its successor then deletes one of those rows."""
        operator = self.operator
        old_rows = insert_old_rows(operator.history, operator.primary, next(_months))
        time.sleep(1)
        began = time.time()
        operator.log(f"isolate {operator.primary.name}")
        self._network.isolate(operator.primary.name)
        store = self.random.choice(STORES)
        operator.jobs.append(operator.primary.tiering("run", "to-cold", "--dataset", DATASETS[store]))
        operator.fail_over(began)
        delete_row(operator.history, operator.primary, store, old_rows[store][0])
        self._rejoin_after_faults()

    def switch_primary_off(self) -> None:
        """Switch the primary off during its jobs. After the failover, its power returns before its network."""
        operator = self.operator
        self._start_jobs()
        time.sleep(self.random.uniform(0, 4))
        began = time.time()
        operator.log(f"switch {operator.primary.name} off")
        operator.primary.switch_off()
        operator.fail_over(began)
        self._network.isolate(operator.standby.name)
        self._switch_on(operator.standby)
        time.sleep(self._fence_after * 0.7)
        self._rejoin_after_faults()

    def switch_over(self) -> None:
        operator = self.operator
        self._start_jobs()
        operator.log(f"switch over to {operator.standby.name}")
        operator.switch_over()
        self._rejoin_after_faults()

    def upgrade(self, release: object) -> None:
        """Upgrade the standby and then the primary, and require that no write is refused meanwhile."""
        operator = self.operator
        began = time.time()
        for host in (operator.standby, operator.primary):
            operator.log(f"upgrade {host.name}")
            host.release = release
            self._restart_guard(host, signal.SIGTERM)
            if host is operator.primary:
                for name in SERVICES:
                    host.stop_service(name)
                host.tiering("install").result()
                operator.start_services()
            time.sleep(self._fence_after * 2)  # beyond the deadlines of the old watchdog and of the lease
            operator.await_replicas()
        writes = [write for write in operator.history.writes if write.region == operator.primary.name]
        if refused := [write for write in writes if write.began > began and not write.is_acknowledged]:
            raise Stuck(f"the upgrade has interrupted {len(refused)} writes")

    def _start_jobs(self) -> None:
        operator = self.operator
        insert_old_rows(operator.history, operator.primary, next(_months))
        store = self.random.choice(STORES)
        words = self.random.choice([("run", "to-cold", "--dataset", DATASETS[store]), ("backup", store, "--no-prove")])
        operator.log(f"start {' '.join(words)}")
        operator.jobs.append(operator.primary.tiering(*words))

    def _restart_guard(self, host: Host, how: signal.Signals) -> None:
        self.operator.log(f"restart the guard of {host.name} with {how.name}")
        host.stop_service("guard", how)
        host.start_service("guard")

    def _switch_on(self, host: Host) -> None:
        self.operator.log(f"switch {host.name} on")
        self.operator.history.boots.append((host.name, time.time()))
        host.switch_on()

    def _end_faults(self) -> None:
        operator = self.operator
        operator.log("end the faults")
        self._network.heal()
        os.kill(operator.witness.servers["s3"], signal.SIGCONT)
        for host in (operator.primary, operator.standby):
            if not host.is_on:
                self._switch_on(host)
        operator.start_services()

    def _recover(self, began: float) -> None:
        """Require that a region accepts writes without a person, and follow an automatic failover."""
        operator = self.operator
        operator.await_writes()
        operator.finish_jobs()
        if operator.is_replaced():
            operator.fail_over(began)
            operator.rejoin()
        else:
            operator.await_replicas()
        operator.check_services()

    def _rejoin_after_faults(self) -> None:
        operator = self.operator
        self._end_faults()
        time.sleep(4)  # the replaced region's services still run, and can now reach the new primary
        operator.await_writes()
        operator.check_services()
        operator.rejoin()
