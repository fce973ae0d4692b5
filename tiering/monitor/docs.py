"""Data Docs: the index of validation results, and a page for each result and suite, rendered on request.

Nothing is cached or written, so a page never shows what has been erased from the ledger. The pages have no scripts, and
their links are relative, so that they also work behind a proxy that adds a prefix.
"""

from __future__ import annotations

import importlib.util
import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC
from pathlib import Path
from urllib.parse import parse_qsl, quote, unquote, urlencode

from tiering import errors
from tiering.context import load_policies
from tiering.lifecycle.checkpoints import data_docs
from tiering.lifecycle.checkpoints.data_docs import PageSection
from tiering.lifecycle.checkpoints.markup import table, text, write
from tiering.lifecycle.integrity import validation_results
from tiering.model.text import plural
from tiering.monitor.plan.docs_style import STYLE
from tiering.stores.ledger import validations
from tiering.stores.ledger.validations import ResultRecord
from tiering.stores.postgres.connection import Postgres
from tiering.suite_files import load_suite

HTML = "text/html; charset=utf-8"
PAGE_ROWS = 50
SECURITY_POLICY = (
    "default-src 'none'; style-src 'self'; img-src 'self'; font-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
_SHIPPED = {
    "logo.png": ("image/png", "images/short-logo.png"),
    "regular.otf": ("font/otf", "fonts/HKGrotesk/HKGrotesk-Regular.otf"),
    "bold.otf": ("font/otf", "fonts/HKGrotesk/HKGrotesk-SemiBold.otf"),
}
"""The files that are served from the package of Great Expectations."""

_WITHOUT_SAMPLES = {
    "removed": "An erasure or a delete has removed the sample rows and observed values of this result.",
    "withheld": "Sample rows and observed values are shown only if the monitor has a login (TIERING_MONITOR_LOGIN) "
    f"and its database role may read {validations.SAMPLES}.",
}


@dataclass(frozen=True, slots=True)
class DataDocs:
    """The pages below `results.PATH`. Suites are read from their files at each request."""

    ledger: Postgres
    policy_file: Path
    shows_samples: bool = False

    def get(self, target: str) -> tuple[str, bytes]:
        """Return the content type and content for a request's path and query, relative to the index.

        Raises:
            NotFound: there is no such page or result.
            TieringError: the ledger cannot be read.
        """
        path, _, query = target.partition("?")
        root, options = "../" * path.count("/") or "./", dict(parse_qsl(query))
        is_valid = unquote(target).isprintable()
        match [unquote(part) for part in path.split("/")] if is_valid else None:
            case [""]:
                return HTML, self._index(root, options).encode()
            case ["validations", dataset, time, *transition] if len(transition) <= 1:
                unit = f"{dataset}/{time}"
                stored = validation_results.read(self.ledger, unit, *transition, with_samples=self.shows_samples)
                if options.get("format") == "json":
                    return "application/json", json.dumps(stored.validation, indent=2).encode()
                return HTML, _result_page(root, stored, options.get("show") == "failed").encode()
            case ["expectations", dataset]:
                return HTML, self._suite(root, dataset).encode()
            case ["static", "style.css"]:
                return "text/css; charset=utf-8", STYLE.encode()
            case ["static", name] if name in _SHIPPED:
                return _SHIPPED[name][0], _read_shipped(_SHIPPED[name][1])
        raise errors.NotFound("show", "Data Docs", "no such page", f"The index is at {validation_results.PATH}.")

    def _index(self, root: str, options: Mapping[str, str]) -> str:
        dataset, only_failed = options.get("dataset"), options.get("show") == "failed"
        number = options.get("page", "1")
        page = max(int(number), 1) if number.isdecimal() and len(number) < 10 else 1
        with self.ledger.transaction("list", "validation results", read_only=True) as connection:
            counts = validations.count_results(connection)
            listed = validations.list_results(
                connection, dataset, only_failed=only_failed, limit=PAGE_ROWS, offset=(page - 1) * PAGE_ROWS
            )
        total = sum(pair[only_failed] for name, pair in counts.items() if dataset in (None, name))

        def to(label: str, **changed: object) -> str:
            wanted = {"dataset": dataset, "show": "failed" if only_failed else None} | changed
            return _link(f"{root}?{urlencode({key: value for key, value in wanted.items() if value})}", label)

        pages = [
            *([to("Previous", page=page - 1)] if page > 1 else []),
            f"Page {page:,} of {max(-(-total // PAGE_ROWS), 1):,}, {plural(total, 'result')}",
            *([to("Next", page=page + 1)] if page * PAGE_ROWS < total else []),
        ]
        body = _listing(root, listed) if listed else "<p>No results. A checkpoint stores one when a unit moves.</p>"
        names = [to(name, dataset=name) + _failures(failed) for name, (_, failed) in sorted(counts.items())]
        side = _menu("Show", [to("All", show=None), to("Failed Only", show="failed")])
        side += _menu("Datasets", [to("All", dataset=None), *names])
        title = f"Validation Results of {dataset}" if dataset else "Validation Results"
        return _page(root, "Data Docs", title, side, [PageSection(title, f"{body}<p>{' · '.join(pages)}</p>")])

    def _suite(self, root: str, name: str) -> str:
        dataset = load_policies(self.policy_file).dataset(name)
        if dataset is None:
            raise errors.NotFound("show the suite of", name, "the policy file has no such dataset")
        suite = load_suite(dataset)
        overview = [
            f"<p><b>Expectation Suite Name:</b> {text(suite.name)}</p>",
            f"<p>The suite of {text(name)} currently contains {plural(len(suite.expectations), 'expectation')}. "
            "Checkpoints add their own, for the row count, the key and the time range of a unit.</p>",
            *(f"<h6>Notes</h6><p>{write(note)}</p>" for note in suite.notes),
        ]
        expectations = data_docs.render_expectations(one.to_json() for one in suite.expectations)
        sections = [PageSection("Overview", "".join(overview)), *expectations]
        side = _menu("Actions", [_link(root + validation_results.index_of(name), "Validation Results")])
        return _page(root, "Expectation Suite", f"Expectations / {suite.name}", side + _contents(sections), sections)


def _result_page(root: str, stored: validation_results.StoredResult, only_failed: bool) -> str:
    record, validation = stored.record, stored.validation
    notes = [_WITHOUT_SAMPLES[stored.samples]] if stored.samples in _WITHOUT_SAMPLES else []
    if omitted := validation["meta"].get("results_omitted"):
        notes.append(f"This result was too large to store whole: it omits {plural(omitted, 'expectation')}.")
    if record.outcome == "quarantined":
        notes.append(f"Correct the rows or the suite, and run <code>tiering release {text(record.unit)}</code>.")
    overview = [
        f"<p><b>Expectation Suite:</b> {_suite_link(root, record)}</p>",
        f"<p><b>Data asset:</b> {text(record.unit)}, checked for {text(record.transition)} at {_time(record)}</p>",
        f"<p><b>Status:</b> {_status(record)}</p>",
        *(f'<p class="note">{note}</p>' for note in notes),
        data_docs.render_overview(validation),
    ]
    shown = [result for result in validation["results"] if not (only_failed and result["success"])]
    sections = [PageSection("Overview", "".join(overview)), *data_docs.render_results(shown)]
    here = root + validation_results.page_of(record.unit, record.transition)
    actions = {"": "Show All", "?show=failed": "Failed Only", "?format=json": "JSON"}
    side = _menu("Actions", [_link(here + query, label) for query, label in actions.items()])
    others = [
        _link(root + validation_results.page_of(one.unit, one.transition), one.transition) for one in stored.of_unit
    ]
    side += _menu("Checkpoints of This Unit", others) if len(others) > 1 else ""
    title = f"Validations / {record.unit} / {record.transition}"
    return _page(root, "Expectation Validation Result", title, side + _contents(sections), sections)


def _listing(root: str, listed: Iterable[ResultRecord]) -> str:
    rows = (
        (
            _status(one),
            _link(root + validation_results.page_of(one.unit, one.transition), one.unit),
            text(one.transition),
            _time(one),
            _suite_link(root, one),
            f"{one.expectations - one.failures} of {one.expectations}",
        )
        for one in listed
    )
    return table(("Status", "Unit", "Transition", "Run Time", "Expectation Suite", "Expectations Met"), rows, "wide")


def _status(record: ResultRecord) -> str:
    if record.outcome == "passed":
        more = f" with {plural(record.failures, 'warning')}" if record.failures else ""
        return f'<span class="passed"><i class="fas fa-check-circle"></i> Succeeded{more}</span>'
    more = "" if record.outcome == "failed" else f", {record.outcome}"
    return f'<span class="{record.outcome}"><i class="fas fa-times"></i> Failed{more}</span>'


def _time(record: ResultRecord) -> str:
    return f"{record.checked_at.astimezone(UTC):%Y-%m-%d %H:%M:%S} UTC"


def _suite_link(root: str, record: ResultRecord) -> str:
    return _link(f"{root}expectations/{quote(record.dataset)}", record.suite or record.dataset)


def _link(url: str, label: str) -> str:
    return f'<a href="{text(url)}">{text(label)}</a>'


def _failures(count: int) -> str:
    return f' <span class="badge badge-danger">{count:,}</span>' if count else ""


def _menu(title: str, items: Iterable[str]) -> str:
    return f"<h6>{title}</h6><ul>{''.join(f'<li>{item}</li>' for item in items)}</ul>"


def _contents(sections: Sequence[PageSection]) -> str:
    items = (_link(f"#section-{at}", one.title) + _failures(one.failures) for at, one in enumerate(sections))
    return _menu("Table of Contents", items)


def _page(root: str, kind: str, title: str, side: str, sections: Sequence[PageSection]) -> str:
    main = "".join(
        f'<section id="section-{at}"><h2>{text(one.title)}</h2>{one.body}</section>' for at, one in enumerate(sections)
    )
    return f"""<!DOCTYPE html><html lang="en"><head><meta charset="utf-8">
<meta name="viewport" content="width=device-width,initial-scale=1"><title>{text(title)}</title>
<link rel="stylesheet" href="{root}static/style.css"><link rel="icon" href="{root}static/logo.png"></head><body>
<header><img src="{root}static/logo.png" alt="Great Expectations">{_link(root, "Home")}<span>/ {text(title)}</span>
{_link(f"{root}../", "Monitor")}</header>
<div class="page"><nav><h1>{kind}</h1>{side}</nav><main>{main}</main></div></body></html>"""


def _read_shipped(name: str) -> bytes:
    """Read a static file of Great Expectations without importing the package."""
    package = importlib.util.find_spec("great_expectations")
    origin = package.origin if package else None
    assert origin, "Great Expectations is a dependency"
    return (Path(origin).parent / "render" / "view" / "static" / name).read_bytes()
