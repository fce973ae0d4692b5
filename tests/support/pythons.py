"""Find the other versions of Python on this machine."""

import os
import shutil
import subprocess
from pathlib import Path


def find_python(version: str) -> str | None:
    """Return the path of a Python such as "3.15", on PATH or installed with pyenv, or None."""
    pyenv = Path(os.environ.get("PYENV_ROOT", "~/.pyenv")).expanduser()
    for directory in [*os.get_exec_path(), *sorted(pyenv.glob("versions/*/bin"))]:
        if python := shutil.which(f"python{version}", path=directory):
            # A shim of pyenv may fail, and what it runs depends on the working directory.
            command = [python, "-c", "import sys; print(sys.executable)"]
            done = subprocess.run(command, capture_output=True, text=True, check=False)
            if done.returncode == 0:
                return done.stdout.strip()
    return None
