"""With the fixed seed, a property test gets the same examples whichever tests ran before it."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

PRINT_EXAMPLES = """
import importlib, sys
from hypothesis import given, strategies
from tests.support.seeds import load_hypothesis_profile

load_hypothesis_profile()
for module in sys.argv[1:]:
    importlib.import_module(module)

@given(strategies.lists(strategies.integers() | strategies.text()))
def show(values):
    print(ascii(values))

show()
"""


def examples(seed, *modules):
    command = [sys.executable, "-c", PRINT_EXAMPLES, *modules]
    return subprocess.check_output(command, cwd=Path(__file__).parents[1], env=os.environ | {"SEED": seed})


def test_fixed_examples_do_not_depend_on_the_imported_modules():
    fixed_examples = examples("")
    assert examples("", "tiering.lifecycle.plan.moves") == fixed_examples
    assert examples("random") != fixed_examples
