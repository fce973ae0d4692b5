"""Numbers as files write them: `1,234.5`, `1.234,5`, `1234500.0`, `1.2345E+06`, `1.23M`, `12.3万`, `(1.86)`, `--`.

Which of comma and point is the decimal sign is decided for a whole file, by the values that leave no choice.
Does not: round. A digit that a column cannot hold is PostgreSQL's to refuse.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable
from dataclasses import dataclass, field
from decimal import ROUND_HALF_UP, Decimal, localcontext
from struct import pack, unpack

from tiering.ingest.files.plan.names import Unclear

MISSING = frozenset(
    ("", "-", "--", "---", "—", "nan", "na", "n/a", "#n/a", "null", "none", "nil", "\\n", "<na>", "nat", "停牌")
)
"""Lower-case texts that spreadsheets, pandas, R and databases write for a value that is not there."""

MAGNITUDES = {"k": 3, "m": 6, "b": 9, "t": 12, "千": 3, "万": 4, "百万": 6, "亿": 8, "万亿": 12}
DECIMAL_SIGNS = {"point": ".", "comma": ","}

_SHAPE = re.compile(r"([+-]?)(\d[\d.,]*|[.,]\d+)(?:e([+-]?\d+))?(\D{0,2})", re.IGNORECASE)
_PLAIN = re.compile(r"-?\d+(?:\.\d+)?", re.ASCII)
_BLANKS = re.compile(r"[\s'’_]")
_GROUPED = re.compile(r"\d{1,3}(?:([.,])\d{3})(?:\1\d{3})*|\d{1,2}(?:,\d{2})+,\d{3}")


@dataclass(slots=True)
class Evidence:
    """What a file's numbers say about their decimal sign; fed value by value.

    Attributes:
        signs: decimal signs that a value leaves no choice about, with such a value.
        open_texts: a few like `1,234` or, where the comma may be decimal, `1.234`.
    """

    signs: dict[str, str] = field(default_factory=dict)
    open_texts: dict[str, str] = field(default_factory=dict)

    def add(self, texts: Iterable[str | None]) -> None:
        """Take note of values."""
        for text in texts:
            if not text or text.isdigit():
                continue
            digits = _BLANKS.sub("", unicodedata.normalize("NFKC", text)).strip("¥$€£+-()%")
            points, commas = digits.count("."), digits.count(",")
            if points and commas:
                self.signs.setdefault(max(".,", key=digits.rfind), text)
            elif points + commas > 1:
                self.signs.setdefault("," if points else ".", text)
            elif points + commas == 1 and _SHAPE.fullmatch(digits):
                sign = "." if points else ","
                if re.fullmatch(r"[1-9]\d{0,2}[.,]\d{3}", digits):
                    self.open_texts.setdefault(sign, text)
                else:
                    self.signs.setdefault(sign, text)

    def choose(self, separator: str) -> str:
        """Choose the decimal sign, for fields parted by `separator`.

        Raises:
            Unclear: both are possible, or both were found.

        Returns:
            `.` or `,`; empty where no number has had either.
        """
        if len(self.signs) == 2:
            raise Unclear(f"{self.signs['.']} has a decimal point, and {self.signs[',']} a decimal comma")
        if self.signs:
            return next(iter(self.signs))
        doubtful = self.open_texts.get(",") or (self.open_texts.get(".") if separator == ";" else None)
        if doubtful is None:
            return "." if self.open_texts else ""
        digits = re.sub(r"[.,]", "", doubtful)
        raise Unclear(f"{doubtful} is {digits} or {re.sub(r'[.,]', '.', doubtful)}")


def parse_number(text: str, decimal: str = ".") -> str | None:
    """Write a number as PostgreSQL reads it, with every digit that it has; None for a missing one.

    Without a decimal sign a text has to tell by itself: `1,234` does not.

    Raises:
        Unclear: it is no number, or one that only fits another decimal sign.
    """
    if _PLAIN.fullmatch(text) and decimal != ",":
        return text
    if not decimal:
        (alone := Evidence()).add([text])
        decimal = alone.choose(",") or "."
    plain = _BLANKS.sub("", unicodedata.normalize("NFKC", text)).replace("−", "-")
    if plain.lower() in MISSING:
        return None
    is_negative = plain.startswith("(") and plain.endswith(")")
    found = _SHAPE.fullmatch(plain.strip("()").lstrip("¥$€£"))
    if found is None:
        raise Unclear("no number")
    sign, digits, exponent, magnitude = found.groups()
    grouping = "," if decimal == "." else "."
    whole, _, part = digits.partition(decimal)
    if grouping in part or decimal in part or (grouping in whole and not _GROUPED.fullmatch(whole)):
        raise Unclear(f"no number with a decimal {'point' if decimal == '.' else 'comma'}")
    value = f"{whole.replace(grouping, '') or '0'}{'.' if part else ''}{part}"
    if exponent or magnitude:
        if magnitude and magnitude.lower() not in MAGNITUDES:
            raise Unclear("no number")
        shift = int(exponent or 0) + MAGNITUDES.get(magnitude.lower(), 0)
        if abs(shift) > 400:
            raise Unclear("no number")
        value = f"{Decimal(value).scaleb(shift):f}"
    return f"-{value}" if is_negative or sign == "-" else value


def multiplied(number: str, factor: int) -> str:
    """Multiply, keeping every digit."""
    with localcontext(prec=500):
        return f"{Decimal(number) * factor:f}"


def rounded(number: str, scale: int) -> str:
    """Round to `scale` decimals, a half away from zero, as PostgreSQL does."""
    with localcontext(prec=500):
        return f"{Decimal(number).quantize(Decimal(1).scaleb(-scale), ROUND_HALF_UP):f}"


def fitted(number: str, scale: int) -> str:
    """Take off what says nothing, so that a number fits `scale` decimals: zeros, and the noise of 32-bit floats.

    `10.109999656677246` is the 32-bit float of 10.11 with all the digits that 64 bits give it.
    """
    _, _, part = number.partition(".")
    if len(part) <= scale:
        return number
    short = number.rstrip("0").rstrip(".")
    if len(short.partition(".")[2]) <= scale:
        return short
    value = float(number)
    try:
        (narrow,) = unpack("f", pack("f", value))
    except OverflowError:
        return short
    if narrow != value or repr(value) != short:
        return short
    for digits in range(1, 10):  # nine digits are enough for any of them
        text = f"{value:.{digits}g}"
        if unpack("f", pack("f", float(text)))[0] == narrow:
            return f"{Decimal(text):f}"
    return short
