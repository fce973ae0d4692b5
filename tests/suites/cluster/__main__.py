"""`make kubernetes`: build the image, start a cluster with one node, and run a command that can reach it."""

from __future__ import annotations

import argparse
import os
import shutil
import sys
from contextlib import ExitStack
from pathlib import Path

from tests.suites.cluster.manual import BUILD, IMAGE, NEXT_IMAGE
from tests.suites.cluster.node import CGROUPS, KindCluster, LocalNode
from tests.suites.compose.engine import Engine
from tests.suites.compose.host import BUILD_HOST, Host
from tests.suites.compose.images import import_python

CACHE = Path("/var/cache/tiering-kubernetes")
PROGRAMS = ("docker", "dockerd", "ip", "iptables", "slirp4netns")
KIND_PROGRAMS = ("helm", "kind", "kubectl")
NODE_PROGRAMS = ("containerd", "ctr", "debootstrap", "micromamba", "openssl", "runc", "tini")


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.suites.cluster", description=__doc__)
    parser.add_argument("--kind", action="store_true", help="use kind, the real operators and the real images")
    parser.add_argument("--dir", type=Path, help=f"the cluster's directory; default: one in {CACHE}")
    parser.add_argument("--keep", action="store_true", help="leave the cluster running")
    parser.add_argument("--no-build", action="store_true", help="use the images of the last run")
    parser.add_argument("command", nargs=argparse.REMAINDER, help="such as bash")
    options = parser.parse_args()
    if not options.command:
        parser.error("name a command")
    if os.geteuid() != 0:
        parser.error('only root can start a cluster: sudo env "PATH=$PATH" make kubernetes')
    needed = PROGRAMS + (KIND_PROGRAMS if options.kind else NODE_PROGRAMS)
    if missing := [program for program in needed if not shutil.which(program)]:
        parser.error(f"install {', '.join(missing)}")
    if not options.kind and not (CGROUPS / "cpuset").is_dir():
        parser.error("the local node needs cgroup v1; on this machine, run `make kubernetes KIND=1`")
    return options


def main() -> int:
    options = parse_options()
    engine = Engine((options.dir or CACHE / ("kind" if options.kind else "stand-ins")).resolve())
    cluster = KindCluster(engine) if options.kind else LocalNode(engine)
    host = Host(engine, BUILD_HOST)
    with ExitStack() as cleanup, ExitStack() as link:
        engine.start()
        if not options.keep:
            cleanup.callback(engine.stop)
            cleanup.callback(shutil.rmtree, host.checkout.with_name("backups"), ignore_errors=True)
            cleanup.callback(cluster.stop)
        host.copy_working_tree()
        link.enter_context(engine.online())  # for the engine only: the local node has another network
        if not options.no_build:
            if not options.kind:
                import_python(engine)
            host.run(BUILD)
            engine.docker("tag", IMAGE, NEXT_IMAGE)
            engine.docker("image", "prune", "--force", "--filter=until=168h")  # newer ones are the build's cache
        if not options.kind:
            link.close()
        cluster.start()
        if not options.no_build:
            cluster.load_images([IMAGE, NEXT_IMAGE])
        exit_code = cluster.run(*options.command)
    print(f"This ran on {cluster.description}.\nThe commands' output is in {engine.directory}/commands.log.")
    return exit_code


if __name__ == "__main__":
    sys.exit(main())
