"""All drills, some with defects.

Run it as `python -m tests.suites.faults.recovery.drills [--seed S] [--only NAME …] [--no-cases]`.

All 12 incident × tier cases must pass, and every planted defect must end as a failed drill that names it. Puts rows
`recovery.drill` and `recovery.planted` into build/faults.json, beside those of other campaigns.
"""

from __future__ import annotations

import argparse
import random
import secrets
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path

from tests.suites.faults.recovery.drill_defects import DEFECTS, Defect, Planting
from tests.suites.faults.rows import OUT, merge
from tests.support.setups.drill import DrillPlatform, open_drill_world, run_drill
from tiering.embedded import Stack
from tiering.model.recovery import DrillReport, Incident
from tiering.recovery.plan.report import failure_codes

CASES = [(tier, incident) for tier in (1, 2, 3) for incident in Incident]
_numbers = count(1)

Say = Callable[[str], None]


def run_case(world: DrillPlatform, tier: int, incident: Incident, seed: int) -> DrillReport:
    """Run one drill as it is, on the bucket as it is."""
    return run_drill(world.kit(), tier, incident, seed=seed)


def run_planted(world: DrillPlatform, defect: Defect, seed: int) -> DrillReport:
    """Plant one defect in a copy of the bucket, or in the primary, and drill."""
    with ExitStack() as undo:
        if defect.is_primary:
            undo.callback(world.describe)
            plant = Planting(world, world.recovery, undo, lambda kit: kit, {})
            defect.plant(plant)
            world.beat_on(3)
        bucket = undo.enter_context(copied_bucket(world))
        settings = world.recovery.model_copy(update={"backup_bucket": bucket})
        if not defect.is_primary:
            plant = Planting(world, settings, undo, lambda kit: kit, {})
            defect.plant(plant)
        kit = plant.kit(plant.prepared or world.kit_of(settings))
        return run_drill(kit, defect.tier, defect.incident, seed=seed, is_quick=True, **plant.run)


@contextmanager
def copied_bucket(world: DrillPlatform) -> Iterator[str]:
    """Copy the backup bucket, so that nothing that is planted stays."""
    client = world.stack.s3.client()
    source = world.recovery.backup_bucket
    name = f"planted-{next(_numbers)}-{secrets.token_hex(3)}"
    client.create_bucket(Bucket=name)
    done: set[str] = set()
    while (
        missing := {stat.key for stat in world.catalogue.vault.list_objects("") if not stat.key.startswith("lease/")}
        - done
    ):
        for key in sorted(missing):
            # What was merged into another object since it was listed is gone; the next listing has the other.
            with suppress(client.exceptions.NoSuchKey):
                client.copy_object(Bucket=name, Key=key, CopySource={"Bucket": source, "Key": key})
        done |= missing
    try:
        yield name
    finally:
        client.delete_bucket(Bucket=name)


def check_planted(defect: Defect, report: DrillReport) -> str:
    """Return why a drill did not find its defect; empty if it did."""
    codes = failure_codes(report)
    if report.passed:
        return f"{defect.name}: the drill passed"
    if not set(codes) & set(defect.codes):
        return f"{defect.name}: told {', '.join(codes)}, expected one of {', '.join(defect.codes)}"
    return ""


def main() -> int:
    """Run the campaign; return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.suites.faults.recovery.drills", description=__doc__)
    parser.add_argument("--seed", type=int, default=None, help="of an earlier campaign")
    parser.add_argument("--only", nargs="+", default=[], help="defects whose names begin so")
    parser.add_argument("--no-cases", action="store_true", help="only planted defects")
    parser.add_argument("--cases", type=int, default=len(CASES), help="the first case, and others drawn by the seed")
    parser.add_argument("--defects", type=int, default=len(DEFECTS), help="so many defects, drawn by the seed")
    parser.add_argument("--out", type=Path, default=OUT)
    arguments = parser.parse_args()
    seed = secrets.randbelow(100_000) if arguments.seed is None else arguments.seed
    began = time.monotonic()

    def say(text: str) -> None:
        print(f"[{time.monotonic() - began:5.0f} s] {text}", flush=True)

    chosen = [d for d in DEFECTS if not arguments.only or d.name.startswith(tuple(arguments.only))]
    chosen = draw(chosen, arguments.defects, seed)
    cases = [] if arguments.no_cases else [*CASES[:1], *draw(CASES[1:], arguments.cases - 1, seed)][: arguments.cases]
    say(f"drills: {len(cases)} cases, {len(chosen)} planted defects, seed {seed}")
    rows: list[dict[str, object]] = []
    with tempfile.TemporaryDirectory(prefix="tiering-drills-") as temporary:
        directory = Path(temporary)
        directory.chmod(0o711)  # under root, PostgreSQL runs as nobody
        with Stack(directory / "stack") as stack, open_drill_world(stack) as world:
            world.beat_on(10)
            if cases:
                rows.append(_cases(world, cases, seed, say))
            rows.append(_planted(world, chosen, seed, say))
    merge(arguments.out, rows)
    bad = [row for row in rows if not row["ok"]]
    say(f"drills: {'FAILED' if bad else 'OK'}")
    return 1 if bad else 0


def draw[Item](items: Sequence[Item], number: int, seed: int) -> list[Item]:
    """Choose up to so many items at random, and keep their order."""
    places = random.Random(seed).sample(range(len(items)), max(0, min(number, len(items))))
    return [items[place] for place in sorted(places)]


def _cases(world: DrillPlatform, cases: Sequence[tuple[int, Incident]], seed: int, say: Say) -> dict[str, object]:
    failed = []
    seconds = []
    for tier, incident in cases:
        report = run_case(world, tier, incident, seed)
        took = (report.ended_at - report.began_at).total_seconds()
        seconds += [took] if (tier, incident) == CASES[0] else []
        say(f"tier {tier} {incident}: {'passed' if report.passed else failure_codes(report)} in {took:.0f} s")
        if not report.passed:
            failed.append(f"tier {tier} {incident}: {', '.join(failure_codes(report))}")
    return {
        "name": "recovery.drill", "seed": seed, "cases": len(cases), "passed": len(cases) - len(failed),
        "tier1_seconds": seconds[0], "failed": failed, "ok": not failed,
    }  # fmt: skip


def _planted(world: DrillPlatform, defects: Sequence[Defect], seed: int, say: Say) -> dict[str, object]:
    missed = []
    for defect in defects:
        report = run_planted(world, defect, seed)
        problem = check_planted(defect, report)
        say(f"{defect.name}: {'MISSED: ' + problem if problem else ', '.join(failure_codes(report))}")
        missed += [problem] if problem else []
    return {
        "name": "recovery.planted", "seed": seed, "defects": len(defects), "found": len(defects) - len(missed),
        "missed": missed, "ok": not missed,
    }  # fmt: skip


if __name__ == "__main__":
    sys.exit(main())
