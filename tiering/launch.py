"""Run a module like `python -m`, but make sure that Tiering's packages are not shadowed by the user's.

Usage: `python -P tiering/launch.py MODULE …`.

A user may have a package named `flows` or `tasks` in the working directory. Python would import that package instead of
Tiering's, and every flow run would fail. The user's modules remain importable: `flows.my_flow` is found beside
Tiering's `flows.lifecycle`, and the working directory is searched after the installed packages.
"""

from __future__ import annotations

import gc
import os
import runpy
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder

_PACKAGE = os.path.dirname(os.path.abspath(__file__))
_BUNDLED_PROJECT = os.path.join(_PACKAGE, "project")
IS_INSTALLED = os.path.isdir(_BUNDLED_PROJECT)
PROJECT = _BUNDLED_PROJECT if IS_INSTALLED else os.path.dirname(_PACKAGE)
"""The directory of `flows/`, `tasks/`, `deployments/` and `prefect.yaml`; in a wheel it is inside this package."""

PLACES = {"tiering": os.path.dirname(_PACKAGE), "tasks": PROJECT, "flows": PROJECT, "deployments": PROJECT}


class _OursFirst:
    """An import finder that runs before Python's own and resolves only this project's packages."""

    shared_names: tuple[str, ...] = ()

    @classmethod
    def find_spec(cls, name: str, path: Sequence[str] | None = None, target: object = None) -> ModuleSpec | None:
        ours = PathFinder.find_spec(name, [PLACES[name]]) if path is None and name in PLACES else None
        if ours is None or name not in cls.shared_names:
            return ours
        theirs = PathFinder.find_spec(name, [entry for entry in sys.path if os.path.abspath(entry) != PROJECT])
        if theirs is None or theirs.origin is None:
            return ours
        theirs.submodule_search_locations = [os.path.join(PROJECT, name), *(theirs.submodule_search_locations or ())]
        return theirs


def prefer_our_packages() -> None:
    """Import `tiering`, `tasks`, `flows` and `deployments` from this project, whatever comes first on `sys.path`."""
    if _OursFirst not in sys.meta_path:
        sys.meta_path.insert(0, _OursFirst)


def share_package_names() -> None:
    """Make `tasks` and `flows` the user's own modules, if there are any, with Tiering's modules as their submodules.

    For example, both `from tasks import my_task` and `from tasks.public import load_file` then work.
    """
    prefer_our_packages()
    _OursFirst.shared_names = ("tasks", "flows")
    for name in [name for name in sys.modules if name.partition(".")[0] in _OursFirst.shared_names]:
        del sys.modules[name]


def command_of(module: str, *arguments: str) -> list[str]:
    """Return the command line that runs `module` through launch.py, so that Tiering's own packages take precedence."""
    return [sys.executable, "-P", os.path.abspath(__file__), module, *arguments]


def main() -> None:
    """Run the module named by the first argument, and pass it the remaining arguments."""
    # Imports create a million long-lived objects; collecting garbage among them takes a tenth of the start-up time.
    gc.set_threshold(50_000, 20, 20)
    sys.path.append(os.getcwd())
    prefer_our_packages()
    del sys.argv[0]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
