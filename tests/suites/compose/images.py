"""Stand-ins for the third-party images, for machines without a registry. They get the real images' names."""

from __future__ import annotations

import hashlib
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path

from tests.infra.compose import INSTALLERS, ROOT
from tests.suites.compose.engine import Engine, install_package

STAND_INS = Path(__file__).with_name("stand_ins")
STAGES = {"postgres": "postgres", "mongo": "mongo", "redis-1": "redis", "s3": "seaweedfs", "prefect": "prefect"}
"""For one service of each image, its stage in stand_ins/Dockerfile."""

(PYTHON_IMAGE,) = re.findall(r"^ARG PYTHON=(\S+)", (ROOT / "infra/Dockerfile").read_text(), re.MULTILINE)
DEBIAN_SUITE = "forky"
"""The first with Python 3.14."""

PYTHON_PACKAGES = "python3,python3-venv,python-is-python3,ca-certificates,netbase,tzdata"
AUTHORITIES = Path("/etc/ssl/certs/ca-certificates.crt")
MIRROR_FILES = (AUTHORITIES, Path("/etc/pip.conf"))
"""If this machine uses a package mirror, the build needs it too."""


def import_python(engine: Engine) -> None:
    """Make the base image of our Dockerfile from Debian's Python, unless it exists."""
    if engine.succeeds("image", "inspect", PYTHON_IMAGE):
        return
    with tempfile.TemporaryDirectory(dir=engine.directory) as directory:
        root = Path(directory, "root")
        command = ["debootstrap", "--variant=minbase", f"--include={PYTHON_PACKAGES}", DEBIAN_SUITE, str(root)]
        # The default mirror, and a script that an older debootstrap has too.
        subprocess.run([*command, "", "testing"], stdout=subprocess.DEVNULL, check=True)
        for file in filter(Path.exists, MIRROR_FILES):
            shutil.copy(file, root / file.relative_to("/"))
        # A mirror's index may be past its expiry date. The build accepts that only if this machine's apt does.
        expiry_setting = subprocess.check_output(["apt-config", "dump", "Acquire::Check-Valid-Until"])
        (root / "etc/apt/apt.conf.d/mirror.conf").write_bytes(expiry_setting)
        archive = root.with_suffix(".tar")
        subprocess.run(["tar", "-C", root, "--exclude=*.deb", "-cf", archive, "."], check=True)
        path = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
        variables = f"ENV PATH={path} LANG=C.UTF-8 SSL_CERT_FILE={AUTHORITIES}"
        engine.docker("import", "--change", variables, archive, PYTHON_IMAGE)


def build_stand_ins(engine: Engine, images: Mapping[str, str]) -> None:
    """Build those that are missing or outdated, from our image's programs. `images` has each service's image."""
    sources = [*STAND_INS.iterdir(), *ROOT.glob("tiering/embedded/install/locks/*")]
    label = "stand-in=" + hashlib.sha256(b"".join(file.read_bytes() for file in sorted(sources))).hexdigest()
    current = engine.docker("images", f"--filter=label={label}", "--format={{.Repository}}:{{.Tag}}").split()
    for service, stage in STAGES.items():
        if images[service] not in current:
            print(f"building the stand-in for {images[service]}", flush=True)
            bases = [f"--build-arg=BASE={PYTHON_IMAGE}", f"--build-arg=TIERING={images['worker']}"]
            names = [f"--target={stage}", f"--tag={images[service]}", f"--label={label}"]
            engine.docker("build", *bases, *names, _prepare_context(engine))


def _prepare_context(engine: Engine) -> Path:
    context = engine.directory / "tools" / "stand_ins"
    shutil.copytree(STAND_INS, context, dirs_exist_ok=True)
    shutil.copy2(Path(sys.executable).with_name("weed"), context)
    install_package("nodejs=26", context / "node")
    mongosh = "node_modules/.bin/mongosh"
    if not (context / "mongosh" / mongosh).exists():
        subprocess.run([*INSTALLERS[mongosh].split(), context / "mongosh"], check=True)
    return context
