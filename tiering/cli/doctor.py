"""The part of the `tiering` command that looks at servers: doctor."""

from __future__ import annotations

import typer

from tiering.cli import output as out
from tiering.cli.common import Json


def doctor(as_json: Json = False) -> None:
    """Look at every server that the settings name: what works there, what does not, and what to do. Changes nothing.

    Exit code 3 where something keeps data from moving.

    Example: `tiering doctor`
    """
    from tiering.context import load_policies
    from tiering.monitor.doctor import examine
    from tiering.monitor.plan.doctor import Verdict
    from tiering.settings import load_settings

    settings = load_settings()
    policies = load_policies(settings.policies)
    with out.progress("looking at") as advance:
        remarks = []
        for remark in examine(settings, policies):
            remarks.append(remark)
            advance(1, remark.server)
    problems = [remark for remark in remarks if remark.verdict is Verdict.PROBLEM]
    rows = [(one.server, one.topic, one.verdict, one.text, one.remedy) for one in remarks]
    heads = ["server", "what", "verdict", "found", "what to do"]
    out.emit({"remarks": remarks, "problems": len(problems)}, as_json, out.table_of("", heads, rows))
    if problems:
        out.note(f"{len(problems)} of {len(remarks)} findings keep data from moving.")
        raise typer.Exit(out.DIFFERENCES)
