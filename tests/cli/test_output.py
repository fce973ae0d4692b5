"""Output on 80- and 120-column terminals: table layout, number formats and wrapped messages."""

from __future__ import annotations

import re
from datetime import UTC, datetime

import pytest

from tests.support.commands import AT, Run
from tests.text.outputs import terminal
from tiering.cli import output
from tiering.cli.lifecycle.transitions import shown_name
from tiering.cli.table import format_value
from tiering.model.text import format_bytes, significant
from tiering.monitor.plan.metrics import format_seconds

UNREADABLE = re.compile(r"-0\.0+\b|\d[eE][+-]\d\d\b|(?<![\d.,:])\b1 (units|moves|rows|objects|keys|files|days|pins)\b")
UNIT = "technical_indicators/2024-01-05/g1"
WHY = "the unit is younger than the age in its policy"
WIDE = output.Table(
    "moves",
    ["unit", "rows", "due", "problem", "why"],
    [(UNIT, 1200, datetime(2024, 1, 5, 8, tzinfo=UTC), None, WHY)],
    optional=["due"],
)


@pytest.mark.parametrize(
    ("width", "expected"),
    [
        (120, ["unit rows due why", f"{UNIT} 1,200 2024-01-05 08:00Z {WHY}"]),
        (88, ["unit rows due why", f"{UNIT} 1,200 2024-01-05 08:00Z {WHY[:24]}", WHY[25:]]),
        (70, ["unit rows why", f"{UNIT} 1,200 {WHY[:24]}", WHY[25:], "Not shown at this width: due."]),
        (60, [f"unit {UNIT}", "rows 1,200", "due 2024-01-05 08:00Z", f"why {WHY}"]),
    ],
)
def test_narrow_table_wraps_text_then_hides_columns_then_expands(
    width: int, expected: list[str], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("COLUMNS", str(width))
    output.emit(None, False, WIDE)
    lines = capsys.readouterr().out.splitlines()
    assert max(map(len, lines)) <= width
    assert [" ".join(line.split()) for line in lines if "─" not in line] == ["moves", *expected]


def test_empty_table_is_one_line_unless_its_columns_are_kept(capsys: pytest.CaptureFixture[str]) -> None:
    output.emit(
        None, False, output.Table("holds", ["dataset"], []), output.Table("", ["a", "b"], [(1, None)], keep_empty=True)
    )
    assert capsys.readouterr().out.replace("─", "").split() == ["holds:", "none", "a", "b", "1"]


def test_messages_wrap_on_a_terminal_and_keep_commands_whole(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "40")
    with terminal() as written:
        output.note("the unit is quarantined. HINT: `tiering release market_bars`.")
    assert b"".join(written).splitlines() == [b"the unit is quarantined. HINT:", b"  `tiering release market_bars`."]


def test_numbers_have_no_negative_zero_and_no_exponent() -> None:
    assert format_value(-0.00001) == "0.000"
    numbers = (0, -1e-12, 0.0000123, 12.34, 100, 999.6, 2922)
    assert [significant(number) for number in numbers] == ["0", "0", "0.0000123", "12.3", "100", "1,000", "2,922"]
    assert format_seconds(2922 * 86_400) == "2,922 days"
    assert [format_bytes(size) for size in (999, 1000, 12_345_678, 2 * 10**12)] == [
        "999 B",
        "1.0 kB",
        "12.3 MB",
        "2,000.0 GB",
    ]


@pytest.mark.slow
def test_commands_fit_the_terminal_and_read_well(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    def check(line: str, *widths: int) -> None:
        for width in widths:
            monkeypatch.setenv("COLUMNS", str(width))
            done = run(*line.split())
            assert done.returncode == 0, done.stderr
            assert max(map(len, done.stdout.splitlines())) <= width, done.stdout
            assert not UNREADABLE.findall(done.stdout + done.stderr), done.stdout + done.stderr
            assert not re.search(r"market_bars/(?!\d{4}-\d\d-\d\d)\S{0,9}\s", done.stdout), "a unit's name is broken"

    bars = f"--dataset market_bars --at {AT}"
    check(f"install --class market_data --at {AT}", 80)
    check(f"seed --class market_data --symbols 1 --days 1 --at {AT}", 80)
    for transition in ("hot-to-warm", "compress", "warm-to-cold"):
        check(f"plan {bars}", 80, 120)
        check(f"run {shown_name(transition)} {bars}", 80)
    for line in (f"explain market_bars --all --at {AT}", f"placement {bars}", "sweep --dry-run", f"fsck --at {AT}"):
        check(line, 80, 120)
    check("policies lint", 80, 120)
