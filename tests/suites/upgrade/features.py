"""Create and reopen the state of adoption, erasure, scaling, monitoring, preloading and drills; used by live.py.

`store` runs with the code of a release and `reopen` with the current code. Both return what they saw under the same
names, and test_state.py expects equal results. Several of these readers silently start from scratch when they cannot
parse their state, so an exit code of 0 alone would prove nothing.
"""

from __future__ import annotations

import json
import os
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from dotenv import dotenv_values
from pymongo import MongoClient

if TYPE_CHECKING:
    from tests.suites.upgrade.live import CommandRecorder

# Read-only commands that both versions run, so that the keys of their output can be compared.
INSPECTIONS = (
    "adopt survey platform.env", "adopt verify platform.env", "alerts dashboard", "alerts rules", "doctor",
    "erase --verify --user u-first", "health", "lake tables", "scale plan", "secrets", "status",
    "backups verify --store configuration",
)  # fmt: skip

# Run only by releases, whose internal modules it imports: real training would need weeks of logged reads.
DEPLOY_PRELOAD_MODEL = """
from datetime import UTC, datetime
import numpy as np
try:  # 0.2.0
    from tiering.cli.common import opened
    from tiering.ops.preload.model import Trained, deploy
    from tiering.ops.preload.reads import Index
    from tiering.plan.preload.habits import Habits
    from tiering.plan.preload.model import Model, Scores
except ImportError:
    try:  # 0.3.0
        from tiering.access.preload.model import Trained, deploy
        from tiering.access.preload.plan.habits import Habits
        from tiering.access.preload.plan.model import Model, Scores
        from tiering.access.preload.reads import Index
        from tiering.context import opened
    except ImportError:  # 0.4.0
        from tiering.access.preload.model import TrainingResult as Trained, deploy
        from tiering.access.preload.plan.habits import ReadHabits as Habits
        from tiering.access.preload.plan.model import ModelScores as Scores, PreloadModel as Model
        from tiering.access.preload.reads import HabitIndex as Index
        from tiering.context import open_current_stores as opened

now = datetime.now(UTC)
trained = Trained(now, "CN", 9, "", Scores(200, 0.9, 0.5, 0.4), until=now.date())
model = Model(*(np.zeros((1, 1), kind) for kind in ("i2", "f8", "i2", "i2", "f8")), *(np.zeros(1),) * 3)
with opened() as stores:
    deploy(stores, trained, Index(("tech:X:rsi",), (0,)), Habits(np.zeros(1, np.int64), 1), model)
"""


def store_before_backups(life: CommandRecorder) -> dict[str, Any]:
    """Create the state that the backups and the row counts must include."""
    url = str(dotenv_values(".env")["TIERING_HOT_MONGO_URL"])
    Path("platform.env").write_text(f"MONGODB_CONNECTION_STRING={url}\nMONGODB_DATABASE=platform\n", encoding="utf-8")
    article = {"title": "Adopted", "symbol": "600519", "publish_time": datetime(2024, 6, 20, 9, tzinfo=UTC)}
    with MongoClient[dict[str, Any]](url) as client:
        client["platform"]["stock_news"].insert_many([article, article | {"title": ""}])  # the second is set aside
    life.must("adopt copy platform.env")
    rounds = life.must("adopt follow platform.env --once")["number"]
    switched_at = life.must("adopt switch platform.env")["switched_at"]
    erasure = life.must("erase --reason upgrade --user u-first")["erasure_id"]
    life.must("heartbeat --seconds 1")
    return {"adopt": [switched_at, rounds], "erasure": erasure}


def store(life: CommandRecorder) -> dict[str, Any]:
    """Create the rest. The drill needs the backups and a running WAL archiver."""
    exec(DEPLOY_PRELOAD_MODEL, {})
    life.must("alerts silence StorageFills --reason upgrade")
    life.must("scale apply")
    return {"recovery": drill(life, "drill.json")} | inspect(life)


def reopen(life: CommandRecorder) -> dict[str, Any]:
    """Read all of that state, and continue each sequence by one step."""
    found = inspect(life)
    switched_at = life.must("adopt back platform.env")["switched_at"]
    found["adopt"] = [switched_at, life.must("adopt follow platform.env --once")["number"] - 1]
    life.must("adopt copy platform.env")
    life.must("adopt switch platform.env")
    found["erasure"] = life.must("erase --reason upgrade --user u-second")["erasure_id"] - 1
    life.must("heartbeat --seconds 1")
    life.must("alerts silence StorageFills --reason upgrade")
    found["recovery"] = drill(life, "drill-after.json")
    life.must("evidence list")  # verifies that the new record is chained to the old one
    return found


def drill(life: CommandRecorder, evidence: str) -> list[str]:
    """Return the components that a drill recovers without defects. It may miss the RPO, as the heartbeat is stopped."""
    report = life.run(f"drill --evidence {evidence}")
    return [one["component"] for one in report["measured"] if one["is_recovered"] and not report["defects"]]


def inspect(life: CommandRecorder) -> dict[str, Any]:
    """Return the facts that must be the same before and after the upgrade."""
    for line in INSPECTIONS:
        life.run(line)
    os.environ["TIERING_MONITOR_FILE"] = "monitor.npz"
    life.must("monitor --listen 127.0.0.1:0 --seconds 1")
    with np.load("monitor.npz") as history:
        monitor = {"first sample": float(history["times"][0]), "keys": sorted(json.loads(str(history["words"])))}
    life.must("scale apply")
    scaling = life.must("scale show")
    first_sample = json.loads(Path(".stack/scaling-postgres.json").read_text(encoding="utf-8"))["samples"][0]
    alerts = life.must("alerts list")["alerts"]
    return {
        "evidence": [life.must("evidence list")["evidence"], life.must("evidence verify drill.json")["document"]],
        "monitor": monitor,
        # A model whose feature names differ from those of a new training run is ignored.
        "preload": [life.must("preload show")["training"], life.must("preload train")["features"]],
        "scaling": [scaling.get("redis", scaling)["changed_at"], scaling["postgresql"]["changed_at"], first_sample],
        "silences": {one["alert"]: [one["silent_until"], one["reason"]] for one in alerts if one["silent_until"]},
    }
