"""`make compose` and `make image`: start an engine, build the images, and run a command in the engine's network."""

from __future__ import annotations

import argparse
import os
import shutil
import sys
from pathlib import Path

from tests.suites.compose.engine import Engine
from tests.suites.compose.host import BUILD, BUILD_HOST, MAKE_ENV, Host
from tests.suites.compose.images import PYTHON_IMAGE, STAGES, build_stand_ins, import_python

CACHE = Path("/var/cache/tiering-compose")
PROGRAMS = ("docker", "dockerd", "ip", "iptables", "slirp4netns")
STAND_IN_PROGRAMS = ("debootstrap", "micromamba", "npm")


def provide_images(engine: Engine, pull: bool) -> str:
    """Build our image by the manual's command, and pull or imitate the others; return a description."""
    host = Host(engine, BUILD_HOST)
    host.copy_working_tree()
    host.run(MAKE_ENV)
    images = host.read_images()
    with engine.online():
        if pull:
            host.run(f"compose pull {' '.join(STAGES)}")
            host.run(BUILD)
        else:
            import_python(engine)
            host.run(BUILD)
            build_stand_ins(engine, images)
    engine.docker("image", "prune", "--force", "--filter=until=168h")  # newer ones are the cache of the build stages
    version = engine.docker("version", "--format={{.Server.Version}}")
    kind = "the real images" if pull else "STAND-INS for"
    others = ", ".join([PYTHON_IMAGE, *(images[service] for service in STAGES)])
    return f"Docker Engine {version}, {images['worker']}, and {kind} {others}"


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.suites.compose", description=__doc__)
    parser.add_argument("--pull", action="store_true", help="use the real third-party images")
    parser.add_argument("--dir", type=Path, help=f"the engine's directory; default: one in {CACHE}")
    parser.add_argument("--keep", action="store_true", help="leave the engine and its containers running")
    parser.add_argument("--no-build", action="store_true", help="use the images of the last run")
    parser.add_argument("command", nargs=argparse.REMAINDER, help="such as bash")
    options = parser.parse_args()
    if not options.command:
        parser.error("name a command")
    if os.geteuid() != 0:
        parser.error('only root can start an engine: sudo env "PATH=$PATH" make ...')
    needed = PROGRAMS if options.pull else PROGRAMS + STAND_IN_PROGRAMS
    if missing := [program for program in needed if not shutil.which(program)]:
        parser.error(f"install {', '.join(missing)}")

    default_dir = CACHE / ("pulled" if options.pull else "stand-ins")
    engine = Engine((options.dir or default_dir).resolve())
    engine.start()
    try:
        summary = None if options.no_build else provide_images(engine, options.pull)
        exit_code = engine.run_in_network(*options.command)
        if summary:
            print(f"This ran on {summary}.\nThe commands' output is in {engine.directory}/commands.log.")
        return exit_code
    finally:
        if not options.keep:
            engine.clear()
            engine.stop()


if __name__ == "__main__":
    sys.exit(main())
