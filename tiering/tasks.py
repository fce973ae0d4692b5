"""Tiering's tasks for your own Prefect flows: load a file, check the data's quality, and move the data between tiers.

The code is in the top-level folder `tasks/`. Your project may have its own `tasks.py` or `tasks/`, so this module never
imports that name. It uses the folder as its own package directory instead, and loads `tasks/public.py` from there.
"""

import os
from typing import TYPE_CHECKING

from tiering.launch import PROJECT

__all__ = ["Verdict", "flow_result", "load_file", "move_range", "run_checkpoint"]
__path__ = [os.path.join(PROJECT, "tasks")]

if TYPE_CHECKING:
    from tasks.public import Verdict, flow_result, load_file, move_range, run_checkpoint
else:
    from tiering.tasks.public import Verdict, flow_result, load_file, move_range, run_checkpoint
