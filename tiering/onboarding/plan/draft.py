"""Write the policy file that `tiering init` proposes."""

from __future__ import annotations

import math
import textwrap
from collections.abc import Iterator, Sequence
from datetime import datetime

import yaml

from tiering.model import Prices, Span
from tiering.model.text import format_bytes, one_line, plural
from tiering.onboarding.plan.candidates import MoveAge, SavingEstimate, TieringCandidate, estimate_saving

CLASS_NAME = "history"
RETENTION = "never"
WIDTH = 116
BUDGET_GB_MIN = 10
"""The smallest `disk_budget`, in GB, that `tiering init` proposes.

If the first moves need at least this much extra disk, it proposes a fifth of that space, but no less than this.
"""

NO_BACKUPS_LINE = "# There are no backups without a section `backup_strategy`. `tiering init --backups` adds one."

_HEADER_TEMPLATE = """\
# Drafted by `tiering init`. Keep only the datasets whose old rows your application no longer reads or changes:
# a row that has moved is in `tiering query`, and no longer in its table. `tiering untier` brings it back.

{name}:
  warm_to_cold: {after}  # rows stay in their table until this age, and then go to the lake
  retention: {retention}  # or the age at which rows are deleted, such as 10y

{sweep}# Example prices, for estimates only.
{prices}
{no_backups}

datasets:"""

_SWEEP_TEMPLATE = """\
sweep:
  disk_budget: {budget_gb}GB  # the space for copies; a larger backlog waits for the sweep

"""


def draft_policy(candidates: Sequence[TieringCandidate], age: MoveAge, now: datetime, prices: Prices) -> str:
    """Return the text of the policy file that `tiering init` proposes.

    A table that cannot be tiered yet is commented out, with the reasons above it.
    """
    section = {"currency": prices.currency, "gib_month": dict(prices.gib_month)}
    values = {"name": CLASS_NAME, "after": age.span, "retention": RETENTION}
    extra_gb = sum(estimate_saving(candidate, age, now, prices).extra_bytes for candidate in candidates) // 10**9
    budget_gb = max(BUDGET_GB_MIN, extra_gb // 5)
    values["sweep"] = _SWEEP_TEMPLATE.format(budget_gb=budget_gb) if extra_gb >= BUDGET_GB_MIN else ""
    lines = [_HEADER_TEMPLATE.format(**values, no_backups=NO_BACKUPS_LINE, prices=dump_yaml("prices", section))]
    for candidate in candidates:
        saving = estimate_saving(candidate, age, now, prices)
        for member in candidate.family:
            size = f"about {plural(member.row_count, 'row')}, {format_bytes(member.size_bytes)}"
            has_estimate = member is candidate and bool(member.entry)
            due_note = f"; {format_bytes(saving.freed_bytes)} would move now" if has_estimate else ""
            lines += _comment_lines(f"{member.name}: {size}{due_note}.")
            if has_estimate and saving.freed_bytes:
                lines += _comment_lines(_describe_cost(candidate, saving, prices))
            for finding in member.findings:
                label = "BLOCKED: " if finding.is_blocking else ""
                lines += _comment_lines(f"- {label}{finding.text}. {finding.remedy}")
            entry = dump_yaml(member.dataset, member.entry) if member.entry else ""
            lines.append(textwrap.indent(entry, "  " if candidate.is_ready else "  # "))
    return "\n".join(lines)


def _describe_cost(candidate: TieringCandidate, saving: SavingEstimate, prices: Prices) -> str:
    log_name = "WAL" if candidate.kind == "table" else "oplog"
    return (
        f"The move needs {format_bytes(saving.extra_bytes)} of extra disk space, writes "
        f"{format_bytes(saving.wal_bytes)} of {log_name}, and saves {saving.per_month:z,.2f} {prices.currency} a month."
    )


def trial_policy(candidate: TieringCandidate, age: Span | None = None) -> str:
    """Return the YAML of a minimal policy for one table or collection, so that its draft entry can be validated."""
    datasets = {member.dataset: member.entry for member in candidate.family}
    ages = {"warm_to_cold": str(age or "1d"), "retention": RETENTION}
    return dump_yaml(CLASS_NAME, ages) + dump_yaml("datasets", datasets)


def inline_entry(candidate: TieringCandidate) -> str:
    """Format the proposed policy entry for a table or collection as a single line of YAML."""
    body = yaml.safe_dump(candidate.entry, sort_keys=False, default_flow_style=True, allow_unicode=True, width=math.inf)
    return f"{candidate.dataset}: {body.strip()}"


def dump_yaml(key: str, value: object) -> str:
    """Format one key and its value as YAML, in the style of the policy files that `tiering init` writes."""
    return yaml.safe_dump({key: value}, sort_keys=False, default_flow_style=None, allow_unicode=True, width=WIDTH)


def _comment_lines(text: str) -> Iterator[str]:
    lines = textwrap.wrap(one_line(text), WIDTH, subsequent_indent="  ", break_on_hyphens=False)
    return (f"  # {line}" for line in lines)
