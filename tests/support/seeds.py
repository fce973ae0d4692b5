"""Seeds for tests with random input, chosen by the environment variable SEED.

unset or empty   one fixed seed, so that everybody gets the same verdict
SEED=random      a fresh seed for each test, and fresh Hypothesis examples
SEED=123         this seed, to repeat a test that printed it
"""

from __future__ import annotations

import os
import secrets

FIXED_SEED = 20261
FRESH = "random"
SEEDS = 100_000


def choose_seed() -> int:
    """Return the seed for a test, and print it."""
    wanted = _wanted()
    seed = secrets.randbelow(SEEDS) if wanted == FRESH else int(wanted)
    print(f"seed {seed} (repeat with SEED={seed})", flush=True)
    return seed


def load_hypothesis_profile() -> None:
    """Make Hypothesis generate the same examples in every run, unless SEED=random; it prints a failing one itself."""
    from hypothesis import HealthCheck, settings
    from hypothesis.internal.conjecture import providers

    # No deadline: on a busy machine, how long an example took says nothing about the property.
    patient = settings(settings.get_profile("default"), deadline=None, suppress_health_check=[HealthCheck.too_slow])
    settings.register_profile("fresh", patient, print_blob=True)
    settings.register_profile("fixed", patient, derandomize=True, database=None)
    settings.load_profile("fresh" if _wanted() == FRESH else "fixed")
    if _wanted() != FRESH:
        # Hypothesis also draws the literals of every module imported so far, and has no setting against it. The
        # examples would depend on which tests a worker ran before.
        providers.is_local_module_file = lambda _path: False


def _wanted() -> str:
    wanted = os.environ.get("SEED") or str(FIXED_SEED)
    if wanted != FRESH and not wanted.isdecimal():
        raise ValueError(f"SEED={wanted} is not a seed: give a non-negative integer, or SEED={FRESH}")
    return wanted
