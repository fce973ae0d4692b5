"""Any Prefect 3.x may be installed, so Tiering must work without each private name of Prefect that it uses."""

import ast
import re
import sys

import pytest
import yaml

from tests.support.sources import PRODUCT, ROOT, sources
from tests.support.wait import run_program

PRIVATE_NAME = re.compile(r"prefect(_dask)?(\.\w+)*\._[a-z][\w.]*|PREFECT__\w+")
FALLBACKS = {
    "prefect._internal.metrics": (
        "from deployments.runtime.forks import preload; assert preload()",
        "prefect._internal.metrics is not preloaded",
    ),
    "prefect._internal.versioning.get_inferred_version_info": (
        "from deployments.changes import _infer_version; assert _infer_version() is None",
        "the deployments get no Git commit as their version",
    ),
}
"""For each private name, a program that uses it, and the line that is logged if Prefect no longer has the name."""


def test_each_private_name_has_a_fallback():
    names = set()
    for source in sources():
        if source.within(*PRODUCT):
            texts = [text for _, text in (*source.imports(), *source.strings())]
            texts += [ast.unparse(node) for node in source.nodes if isinstance(node, ast.Attribute)]
            names.update(match[0] for text in texts for match in PRIVATE_NAME.finditer(text))
    assert names == set(FALLBACKS)


@pytest.mark.slow
@pytest.mark.parametrize("name", FALLBACKS)
def test_a_missing_private_module_is_logged_and_is_no_error(name):
    program, line = FALLBACKS[name]
    module = ".".join(name.split(".")[:3])
    # Python refuses to import a module whose entry is None. Prefect's own modules have imported it by then.
    hide_module = f"import sys, prefect.flows, prefect.runner, prefect.cli.worker; sys.modules[{module!r}] = None"
    done = run_program([sys.executable, "-c", f"{hide_module}\n{program}"], ROOT)
    assert done.returncode == 0, done.stderr
    assert line in done.stderr


def test_the_server_of_compose_has_the_locked_version():
    (locked,) = re.findall(r"^prefect==(.+)", (ROOT / "constraints.txt").read_text(), re.MULTILINE)
    services = yaml.safe_load((ROOT / "infra/compose.yaml").read_text())["services"]
    assert services["prefect"]["image"].startswith(f"prefecthq/prefect:{locked}-")
