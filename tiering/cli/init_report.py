"""Format the result of `tiering init`: a short text for people, and a complete document for --json."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime, time
from typing import Any

from tiering.cli import output
from tiering.model import Prices
from tiering.model.text import abbreviate, format_bytes, format_time, plural
from tiering.onboarding.plan import CandidateFinding, MoveAge, TieringCandidate, estimate_saving, find_due_days

FINDINGS_MAX = 6
"""The most findings that are printed under one heading."""


@dataclass(frozen=True, slots=True)
class DraftReport:
    """The tables and collections that `tiering init` has inspected, and what it needs for their estimates."""

    candidates: Sequence[TieringCandidate]
    age: MoveAge
    now: datetime
    prices: Prices

    def build_document(self, file: str | None) -> dict[str, Any]:
        """Return the result for --json. `file` is the policy file that was written."""
        sources = [self._describe_source(candidate) for candidate in self.candidates]
        return {"file": file, "currency": self.prices.currency, "sources": sources}

    def print_summary(self, *, with_sizes: bool) -> None:
        """Print which rows will move, and the findings that block a table or need a decision."""
        tables = [self._tabulate_moves()] if any(candidate.is_ready for candidate in self.candidates) else []
        if with_sizes:
            tables.append(self._tabulate_sizes())
        output.emit(None, False, *tables)
        blocking = []
        decisions = []
        for candidate in self.candidates:
            for name, finding in _list_findings(candidate):
                if finding.is_blocking:
                    blocking.append((name, finding))
                elif finding.needs_decision and candidate.is_ready:
                    decisions.append((name, finding))
        for heading, findings in (("Cannot move yet:", blocking), ("Check before you move:", decisions)):
            if findings:
                output.print_text("\n".join([heading, *_format_findings(findings)]), wrap=True)
        output.emit(None, False)

    def _describe_source(self, candidate: TieringCandidate) -> dict[str, Any]:
        findings = [
            {"source": name, "text": finding.text, "remedy": finding.remedy, "is_blocking": finding.is_blocking}
            for name, finding in _list_findings(candidate)
        ]
        return {
            "kind": candidate.kind,
            "name": candidate.name,
            "dataset": candidate.dataset or None,
            "children": [member.name for member in candidate.family[1:]],
            "time_column": candidate.entry.get("time_column"),
            "rows": candidate.row_count,
            "size_bytes": sum(member.size_bytes for member in candidate.family),
            **output.plain(estimate_saving(candidate, self.age, self.now, self.prices)),
            "is_ready": candidate.is_ready,
            "findings": sorted(findings, key=lambda finding: not finding["is_blocking"]),
        }

    def _tabulate_moves(self) -> output.Table:
        rows = []
        for candidate in self.candidates:
            if not candidate.is_ready:
                continue
            due_before, due_days = find_due_days(candidate, self.age, self.now)
            saving = estimate_saving(candidate, self.age, self.now, self.prices)
            bound = due_before.date().isoformat() if due_before.time() == time() else format_time(due_before)
            row_count = round(sum(candidate.days[day] for day in due_days))
            sizes = (format_bytes(saving.freed_bytes), format_bytes(saving.lake_bytes))
            rows.append((_name_family(candidate), f"{candidate.entry['time_column']} < {bound}", row_count, *sizes))
        columns = ["source", "where", "rows", "size", "in the lake"]
        return output.Table("what will move now (estimated)", columns, rows, optional=["in the lake"])

    def _tabulate_sizes(self) -> output.Table:
        rows = []
        ages: list[str] = []
        for candidate in self.candidates:
            source = self._describe_source(candidate)
            ages = [f"over {age}" for age in source["older_bytes"]]
            sizes = [format_bytes(size) if candidate.entry else "" for size in source["older_bytes"].values()]
            rows.append((_name_family(candidate), candidate.row_count, format_bytes(source["size_bytes"]), *sizes))
        return output.Table("size by age", ["source", "rows", "size", *ages], rows, optional=ages[:2])


def _list_findings(candidate: TieringCandidate) -> list[tuple[str, CandidateFinding]]:
    return [(member.name, finding) for member in candidate.family for finding in member.findings]


def _name_family(candidate: TieringCandidate) -> str:
    names = [member.name for member in candidate.family]
    return " + ".join(names) if len(names) <= 2 else f"{candidate.name} + {len(names) - 1} child tables"


def _format_findings(findings: Sequence[tuple[str, CandidateFinding]]) -> Iterator[str]:
    """Yield a line for each finding. A finding that several tables share, as tenants' tables do, is printed once."""
    sources: dict[CandidateFinding, list[str]] = {}
    for name, finding in findings:
        sources.setdefault(finding, []).append(name)
    for finding, names in list(sources.items())[:FINDINGS_MAX]:
        yield f"- {abbreviate(names, 3)}: {finding.text}. {finding.remedy}".rstrip()
    if len(sources) > FINDINGS_MAX:
        yield f"- and {plural(len(sources) - FINDINGS_MAX, 'more finding')}, which --json lists."
