"""Serve the data quality reports (Great Expectations' "Data Docs"), which are rendered on request.

There is an index of validation results, and a page for each result and each suite of rules. Nothing is cached or
written, so a page never shows data that has since been erased. The pages have no scripts, and their links are relative,
so that they also work behind a proxy that adds a prefix.
"""

from __future__ import annotations

import importlib.util
import json
import math
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import parse_qsl, unquote, urlencode

from tiering import errors
from tiering.context import load_policies
from tiering.context.suite_files import load_suite
from tiering.lifecycle.integrity import DATA_DOCS_PATH, StoredResult, read_result
from tiering.monitor.docs_process import RenderProcess
from tiering.monitor.pages.rendering import render_multiline
from tiering.monitor.plan.docs_style import STYLE
from tiering.stores.ledger import validations
from tiering.stores.postgres.connection import Postgres

HTML = "text/html; charset=utf-8"
PAGE_ROWS = 50
SECURITY_POLICY = (
    "default-src 'none'; style-src 'self'; img-src 'self'; font-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
_STATIC_FILES = {
    "logo.png": ("image/png", "images/short-logo.png"),
    "regular.otf": ("font/otf", "fonts/HKGrotesk/HKGrotesk-Regular.otf"),
    "bold.otf": ("font/otf", "fonts/HKGrotesk/HKGrotesk-SemiBold.otf"),
}
"""The logo and fonts that are served from the Great Expectations package: their content types and paths."""

_WITHOUT_SAMPLES = {
    "removed": "An erasure or a delete has removed the sample rows and observed values of this result.",
    "withheld": "Sample rows and observed values are shown only if "
    f"the monitor's database role may read {validations.SAMPLES}.",
}

_renderer = RenderProcess()


@dataclass(frozen=True, slots=True)
class DataDocs:
    """Serves the data quality reports under `DATA_DOCS_PATH`. Rule files (suites) are reread for each request."""

    ledger: Postgres
    policy_file: Path

    def get(self, target: str) -> tuple[str, bytes]:
        """Return the content type and content for a request's path and query, relative to the reports' index.

        Raises:
            NotFound: There is no such page or validation result.
            TieringError: The database with Tiering's metadata cannot be read.
        """
        path, _, query = target.partition("?")
        root = "../" * path.count("/") or "./"
        options = dict(parse_qsl(query))
        is_valid = unquote(target).isprintable()
        match [unquote(part) for part in path.split("/")] if is_valid else None:
            case [""]:
                return HTML, self._index_page(root, options).encode()
            case ["validations", dataset, time, *transition] if len(transition) <= 1:
                unit = f"{dataset}/{time}"
                stored = read_result(self.ledger, unit, *transition, with_samples=True)
                if options.get("format") == "json":
                    return "application/json", json.dumps(stored.validation, indent=2).encode()
                return HTML, _result_page(root, stored, options.get("show") == "failed").encode()
            case ["expectations", dataset]:
                return HTML, self._suite_page(root, dataset).encode()
            case ["static", "style.css"]:
                return "text/css; charset=utf-8", STYLE.encode()
            case ["static", name] if name in _STATIC_FILES:
                return _STATIC_FILES[name][0], _read_static_file(_STATIC_FILES[name][1])
        raise errors.NotFound(
            "show", "Data Docs", "the requested page does not exist", f"Open the index at {DATA_DOCS_PATH}."
        )

    def _index_page(self, root: str, options: Mapping[str, str]) -> str:
        dataset = options.get("dataset")
        only_failed = options.get("show") == "failed"
        number = options.get("page", "1")
        page = max(int(number), 1) if number.isdecimal() and len(number) < 10 else 1
        with self.ledger.transaction("list", "validation results", read_only=True) as connection:
            counts = validations.count_results(connection)
            records = validations.list_results(
                connection, dataset, only_failed=only_failed, limit=PAGE_ROWS, offset=(page - 1) * PAGE_ROWS
            )
        total = sum(pair[only_failed] for name, pair in counts.items() if dataset in (None, name))

        def url_with(**changes: object) -> str:
            parameters = {"dataset": dataset, "show": "failed" if only_failed else None} | changes
            return f"{root}?{urlencode({key: value for key, value in parameters.items() if value})}"

        return render_multiline(
            "docs_index.html",
            root=root,
            sections=(),
            dataset=dataset,
            counts=counts,
            records=records,
            total=total,
            page=page,
            page_count=max(math.ceil(total / PAGE_ROWS), 1),
            url_with=url_with,
        )

    def _suite_page(self, root: str, name: str) -> str:
        dataset = load_policies(self.policy_file).dataset(name)
        if dataset is None:
            raise errors.NotFound(
                "show the suite of",
                name,
                "the policy file has no such dataset",
                f"Choose a dataset from the index at {DATA_DOCS_PATH}.",
            )
        suite = load_suite(dataset)
        parts = _renderer.render_suite([expectation.to_json() for expectation in suite.expectations])
        return render_multiline("docs_suite.html", root=root, dataset=name, suite=suite, **parts)


def _result_page(root: str, stored: StoredResult, only_failed: bool) -> str:
    results = [result for result in stored.validation["results"] if not (only_failed and result["success"])]
    return render_multiline(
        "docs_result.html",
        root=root,
        stored=stored,
        samples_note=_WITHOUT_SAMPLES.get(stored.samples),
        **_renderer.render_result(stored.validation, results),
    )


def _read_static_file(name: str) -> bytes:
    """Read a static file of Great Expectations without importing the package."""
    package = importlib.util.find_spec("great_expectations")
    origin = package.origin if package else None
    assert origin, "Great Expectations is a dependency"
    return (Path(origin).parent / "render" / "view" / "static" / name).read_bytes()
