"""The entry point `python -m deployments.bringup`, another way to call `tiering up`, `down` and `status`.

The code that starts and stops the servers is in `runtime/bringup.py`.
"""

import argparse
import os
from pathlib import Path

from tiering import launch
from tiering.cli.main import main as run_command


def main() -> None:
    """Run `tiering up`, `down` or `status` in the project's directory, as the first release's entry point did."""
    parser = argparse.ArgumentParser(
        prog="python -m deployments.bringup",
        description="`tiering up`, `tiering down` and `tiering status`, in the project's directory.",
    )
    parser.add_argument("verb", choices=["up", "down", "status"])
    parser.add_argument("--dir", type=Path, help="the directory of the servers' data and logs")
    options = parser.parse_args()
    directory = options.dir.absolute() if options.dir else Path(".stack")
    if not launch.IS_INSTALLED:
        os.chdir(launch.PROJECT)
    run_command([options.verb, "--dir", str(directory)])


if __name__ == "__main__":
    main()
