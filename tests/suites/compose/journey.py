"""From the installation to a lost host, by the commands of the deployment guide and the Compose runbook.

The tests are steps, and each needs those before it. Their state is in the engine's directory, so after
`make compose KEEP=1` has failed, `make compose KEEP=1 T=NAME` repeats a step.
"""

from __future__ import annotations

import io
import os
import re
import shutil
import time
from base64 import b64decode
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

import httpx
import numpy as np
import pytest

from tests.suites.compose.engine import Engine
from tests.suites.compose.host import FIRST_MOVE, GUIDE, MAKE_ENV, UP, Host, poll, read_commands, with_target
from tests.suites.compose.twin import Twin
from tiering.backup import open_catalogue
from tiering.config.prefect_api import PrefectServer
from tiering.model.backup import StoreName
from tiering.settings import RecoverySettings

RUNBOOK = "docs/runbooks/compose.md"
POLICY = Path(__file__).with_name("policies.yaml")
POLICY_IN_CHECKOUT = "deployments/policies.yaml"
IMAGE_USER = 10001
STAYS = "u-stays"
ERASED = "u-erased"
PAUSED = "expire/market-data"


@pytest.fixture(scope="module")
def host() -> Host:
    return Host(Engine.inherit(), "checkout")


@pytest.fixture(scope="module")
def twin(host: Host) -> Twin:
    return Twin(host)


@pytest.fixture(scope="module")
def timings() -> Iterator[list[str]]:
    lines: list[str] = []
    yield lines
    print("", *lines, sep="\n")


@contextmanager
def open_prefect(host: Host) -> Iterator[PrefectServer]:
    with closing(PrefectServer(host.env)) as server:
        yield server


def run_deployment(host: Host, name: str) -> None:
    assert "Completed" in host.run(f"compose exec worker prefect deployment run '{name}' --watch --watch-interval 2")


def move(host: Host) -> None:
    run_deployment(host, "hot-to-warm/market-data")
    run_deployment(host, "warm-to-cold/market-data")


def wait_for_archives(host: Host) -> None:
    """Wait for two more uploads of WAL and oplog. A loss may cost the last writes, which the twin would miss."""
    catalogue = open_catalogue(RecoverySettings(_env_file=host.env_file))
    after = datetime.now(UTC) + timedelta(seconds=5)  # a recovery ends at a heartbeat

    def count_uploads(store: StoreName) -> int:
        return sum(log.stored_at > after for log in catalogue.logs(store, "main"))

    poll(lambda: min(count_uploads(StoreName.POSTGRESQL), count_uploads(StoreName.MONGODB)) >= 2, "the archivers")


def check_recovery(host: Host, twin: Twin, timings: list[str], incident: str, began_at: float) -> None:
    """Check the recovered data, and that the day after is an ordinary one."""
    seconds = time.monotonic() - began_at
    twin.compare()
    host.run(f"compose exec worker tiering erase --user {ERASED} --verify")
    with open_prefect(host) as server:
        assert server.request("GET", f"/deployments/name/{PAUSED}")["paused"]
    show_log, fsck, run_drill = read_commands(RUNBOOK, "Verification")
    host.run(show_log)
    host.run(fsck)
    rto = max(map(float, re.findall(r"(?m)^\w+ +met +([\d.]+)", host.run(run_drill).replace(",", ""))))
    timings.append(f"{incident}: recovered in {seconds:.0f} s; the drill's RTO is {rto:.0f} s, with 60 s for detection")
    print(timings[-1])

    twin.write("cold", [STAYS])
    move(host)
    twin.write("hot", [STAYS])
    twin.compare()


def read_monitor_times(host: Host) -> list[float]:
    """Return the times of the polls in the monitor's saved history."""
    saved = host.run("""compose run --rm --no-deps services sh -c 'base64 "$TIERING_MONITOR_FILE"'""")
    return list(np.load(io.BytesIO(b64decode(saved)))["times"])


def test_install(host: Host, twin: Twin) -> None:
    host.engine.clear()
    host.clone()
    shutil.copy(POLICY, host.checkout / POLICY_IN_CHECKOUT)
    host.run(MAKE_ENV)
    host.run(UP)
    seed, run, explain = FIRST_MOVE
    host.run(seed)
    twin.copy_seeded_rows()
    assert "Completed" in host.run(run)
    assert "warm" in host.run(explain)


def test_backups_leave_the_disk(host: Host) -> None:
    backups = host.checkout.with_name("backups")
    shutil.rmtree(backups, ignore_errors=True)
    backups.mkdir()
    os.chown(backups, IMAGE_USER, IMAGE_USER)
    with host.env_file.open("a") as file:
        file.write(f"TIERING_BACKUP_DIR={backups}\nTIERING_FAN_OUT=3\n")  # the latter must outlive the host
    host.run(*re.findall(r"`(compose run [^`]+ backups init[^`]*)`", (host.checkout / GUIDE).read_text()))


def test_ui_behind_a_tunnel() -> None:
    tunnel = httpx.URL("http://localhost:14200")
    settings = httpx.get("http://127.0.0.1:4200/ui-settings", headers={"Host": "localhost:14200"}, timeout=None).json()
    assert tunnel.join(settings["api_url"]) == tunnel.join("/api")


def test_move_and_back_up(host: Host, twin: Twin) -> None:
    for tier in ("cold", "warm", "hot"):
        twin.write(tier, [STAYS, ERASED])
    move(host)
    twin.compare()
    for store in ("postgresql", "mongodb", "redis", "lake", "configuration"):
        run_deployment(host, f"backup/{store}-full")


def test_pitr(host: Host, twin: Twin, timings: list[str]) -> None:
    twin.write("hot", [STAYS, ERASED])
    time.sleep(3)  # the target is a whole second, and the stores are restored to their last common heartbeat
    target = datetime.now(UTC)
    at_target = twin.read()
    time.sleep(3)
    twin.write("hot", [STAYS])
    host.run(f"compose exec worker tiering erase --user {ERASED} --reason request")
    twin.replace(at_target)
    twin.forget(ERASED)
    wait_for_archives(host)

    plan, down, recover, up = (with_target(line, target) for line in read_commands(RUNBOOK, "Point-in-time recovery"))
    planned = host.attempt(plan)
    assert planned.returncode == 1, planned
    assert re.search(r"\d{8}T\d{6}Z-full-", planned.stdout + planned.stderr), "the plan names no backup"
    with open_prefect(host) as server:
        deployment = server.request("GET", f"/deployments/name/{PAUSED}")
        server.request("PATCH", f"/deployments/{deployment['id']}", {"paused": True})

    began_at = time.monotonic()
    for command in (down, recover, up):
        host.run(command)
    check_recovery(host, twin, timings, "PITR", began_at)
    assert min(read_monitor_times(host)) < target.timestamp()
    host.run(*read_commands(RUNBOOK, "Delete the old data"))


def lose_volume(host: Host, service: str, store: str) -> list[str]:
    """Lose a server's volume, and try `up` as anybody would; return the runbook's commands for that store."""
    wait_for_archives(host)
    host.engine.docker("rm", "--force", f"tiering-{service}-1")
    for container in host.engine.docker("ps", "--all", "--quiet", f"--filter=volume=tiering_{service}").split():
        host.engine.docker("rm", "--force", container)
    host.engine.docker("volume", "rm", f"tiering_{service}")
    host.attempt(UP)
    host.run("compose logs --tail 20 install services")
    return [command.replace("postgresql", store) for command in read_commands(RUNBOOK, "A lost volume")]


def add_approval(host: Host, recover: str) -> str:
    """Run a recovery that must ask before it overwrites; return the command with the phrase that it has printed."""
    refused = host.attempt(recover)
    phrase = re.search(r"--confirm '[^']+'", refused.stdout + refused.stderr)
    assert phrase, refused
    return f"{recover} --approve 'Your Name' {phrase[0]}"


def kill_while_restoring(host: Host, recover: str) -> None:
    """Kill a recovery when it has begun to write a second cluster to PostgreSQL's volume."""
    volume = Path(host.engine.docker("volume", "inspect", "--format={{.Mountpoint}}", "tiering_postgres"))
    with host.start(recover) as shell:
        poll(lambda: shell.poll() is not None or count_clusters(volume) > 1, "the restore to begin", 0.05)
        assert shell.poll() is None, shell.communicate()
        container = host.engine.docker("ps", "--quiet", "--filter=label=com.docker.compose.service=recover")
        host.engine.docker("kill", container)
        shell.communicate()
    assert shell.returncode != 0


def count_clusters(volume: Path) -> int:
    return sum("base" in directories for _, directories, _ in os.walk(volume))


def test_lost_postgresql_volume(host: Host, twin: Twin, timings: list[str]) -> None:
    down, recover, up = lose_volume(host, "postgres", "postgresql")
    began_at = time.monotonic()
    host.run(down)
    recover = add_approval(host, recover)
    kill_while_restoring(host, recover)
    host.run(recover)
    host.run(up)
    check_recovery(host, twin, timings, "Lost PostgreSQL volume, with one killed attempt", began_at)


def test_lost_mongodb_volume(host: Host, twin: Twin, timings: list[str]) -> None:
    down, recover, up = lose_volume(host, "mongo", "mongodb")
    began_at = time.monotonic()
    host.run(down)
    host.run(add_approval(host, recover))
    host.run(up)
    check_recovery(host, twin, timings, "Lost MongoDB volume", began_at)


def test_lost_host(host: Host, twin: Twin, timings: list[str]) -> None:
    run_deployment(host, "backup/lake-full")
    twin.write("hot", [STAYS])
    wait_for_archives(host)
    old_env = host.env
    host.engine.clear()
    host.clone()

    export, *commands = read_commands(RUNBOOK, "A lost host")
    assert len(commands) < 5
    export = re.sub(r"(\w+)=\S+", lambda match: f"{match[1]}={old_env[match[1]]}", export)
    host.checkout.with_name("kit").write_text(export)  # keeps the key out of the arguments and the log
    began_at = time.monotonic()
    make_env, *recovery = commands
    with host.engine.online():  # a build may look up its base image
        host.run(f". ../kit\n{make_env}")
    host.run("\n".join([". ../kit", *recovery]))
    assert not [name for name in old_env if host.env.get(name) != old_env[name]]
    assert (host.checkout / POLICY_IN_CHECKOUT).read_text() == POLICY.read_text()
    check_recovery(host, twin, timings, "Lost host, with the image already built", began_at)
