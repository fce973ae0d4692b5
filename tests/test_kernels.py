"""What is compiled when installing is all that there is to compile."""

from __future__ import annotations

import importlib
import pkgutil
import subprocess
import sys

import pytest
from numba.core.registry import CPUDispatcher

import tiering.stores
from tiering import kernels


def test_no_kernel_is_left_to_its_first_use() -> None:
    for part in kernels.PARTS:
        part()
    found = pkgutil.walk_packages(tiering.stores.__path__, "tiering.stores.")
    modules = [importlib.import_module(module.name) for module in found if ".operators." not in module.name]  # an extra
    known = {kernel for module in modules for kernel in vars(module).values() if isinstance(kernel, CPUDispatcher)}
    assert len(known) > 50
    # A kernel that others call is compiled into them.
    inner = {name for kernel in known for name in kernel.py_func.__code__.co_names}
    left = [k.py_func.__name__ for k in known if not k.signatures and k.py_func.__name__ not in inner]
    assert left == [], "name them in tiering/kernels.py or pgcopy.py"


@pytest.mark.slow
def test_what_is_on_disk_is_loaded_without_the_compiler() -> None:
    """Getting it ready costs every process 33 MB and 0.6 s; an update of numba may bring that back unseen."""
    kernels.warm_documents()
    program = """
from numba.core.runtime import rtsys
from tiering import kernels
kernels.warm_documents()
sys.exit(rtsys._init)"""
    assert subprocess.run([sys.executable, "-c", f"import sys{program}"], check=False).returncode == 0
