"""A table `visits` whose old rows release 0.3.0 has moved to the lake."""

import os
import subprocess

from tests.suites.upgrade.releases import check_out, released_python
from tests.support.setups.installation import Installation

MOVE = """
import functools, pyarrow.parquet as pq
from tiering.cli.main import run
# That release requires PyArrow below 27, which has this default.
pq.ParquetWriter.__init__ = functools.partialmethod(pq.ParquetWriter.__init__, data_page_version="1.0")
assert run("init visits --after 6mo --out deployments/policies.yaml".split()) == 0
assert run(["install"]) == 0
assert run("run warm-to-cold --at 2022-01-16T00:00Z".split()) == 0
"""


def move_with_release(settings, directory, table):
    site = Installation.configured(settings, directory)
    (directory / "deployments" / "policies.yaml").unlink()
    site.sql(table)
    release = check_out("554dd816")
    with site.entered():
        subprocess.run(
            [released_python(), "-P", "-c", MOVE], env={**os.environ, "PYTHONPATH": str(release)}, check=True
        )
    site.ok("install")
    return site
