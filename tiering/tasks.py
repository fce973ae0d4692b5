"""Prefect tasks for use in your own flows: load a file, check the data's quality, and move data between tiers.

The tasks are defined in Tiering's top-level folder `tasks/`. Your project may have its own module named `tasks`, so
this module does not import that name. Instead, it sets its `__path__` to the folder, and loads `public.py` from there.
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
