"""Installation compiles every kernel, and loading them does not initialise the compiler."""

from __future__ import annotations

import importlib
import subprocess
import sys
from pathlib import Path

import pytest
from numba.core.registry import CPUDispatcher

import tiering
from deployments.runtime.startup import LAST_KERNEL
from tiering import kernels


def test_every_kernel_is_compiled_at_installation() -> None:
    for part in kernels.PARTS:
        part()
    package = Path(tiering.__file__).parent
    assert any(package.glob(LAST_KERNEL)), "`tiering up` would compile them again each time"
    files = [file for file in package.rglob("*.py") if "native.compiled" in file.read_text(encoding="utf-8")]
    modules = [importlib.import_module(".".join(f.relative_to(package.parent).with_suffix("").parts)) for f in files]
    known = {kernel for module in modules for kernel in vars(module).values() if isinstance(kernel, CPUDispatcher)}
    assert len(known) > 50
    # A kernel that other kernels call is compiled into them.
    inner = {name for kernel in known for name in kernel.py_func.__code__.co_names}
    left = [k.py_func.__name__ for k in known if not k.signatures and k.py_func.__name__ not in inner]
    assert left == [], "add them to tiering/kernels.py"


@pytest.mark.slow
def test_cached_kernels_load_without_the_compiler() -> None:
    """Initialising it costs every process 47 MB and 0.7 s, and a numba upgrade could silently bring that back."""
    kernels.warm_documents()
    program = """
from numba.core.runtime import rtsys
from tiering import kernels
kernels.warm_documents()
sys.exit(rtsys._init)"""
    assert subprocess.run([sys.executable, "-c", f"import sys{program}"], check=False).returncode == 0
