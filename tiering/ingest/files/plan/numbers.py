"""Parse numbers in common notations: `1,234.5`, `1.234,5`, `1.2345E+06`, `1.23M`, `12.3万`, `(1.86)`, `--`.

The decimal separator is inferred once per file, from its unambiguous values. Parsing never rounds.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable
from dataclasses import dataclass, field
from decimal import ROUND_HALF_UP, Decimal, localcontext
from struct import pack, unpack

from tiering.ingest.files.plan.names import ParseError

MISSING = frozenset(
    ("", "-", "--", "---", "—", "nan", "na", "n/a", "#n/a", "null", "none", "nil", "\\n", "<na>", "nat", "停牌")
)
"""How spreadsheets, pandas, R and databases write a missing value, in lower case."""

MAGNITUDES = {"k": 3, "m": 6, "b": 9, "t": 12, "千": 3, "万": 4, "百万": 6, "亿": 8, "万亿": 12}
DECIMAL_SEPARATORS = {"point": ".", "comma": ","}

_FLOAT64_ERROR = Decimal("1e-14")
_FLOAT32_ERROR = Decimal("2.5e-7")
"""The relative errors of binary floats after a few operations."""

_SHAPE = re.compile(r"([+-]?)(\d[\d.,]*|[.,]\d+)(?:e([+-]?\d+))?(\D{0,2})", re.IGNORECASE)
_PLAIN = re.compile(r"-?\d+(?:\.\d+)?", re.ASCII)
_SPACES = re.compile(r"[\s'’_]")
_GROUPED = re.compile(r"\d{1,3}(?:([.,])\d{3})(?:\1\d{3})*|\d{1,2}(?:,\d{2})+,\d{3}")


@dataclass(slots=True)
class DecimalEvidence:
    """Examines the numbers in an imported file to work out whether its decimal separator is `.` or `,`.

    Attributes:
        signs: Maps a separator to an example value that is valid only with that decimal separator.
        ambiguous: Maps a separator to an example value in which it could also separate thousands, such as `1,234`.
    """

    signs: dict[str, str] = field(default_factory=dict)
    ambiguous: dict[str, str] = field(default_factory=dict)

    def add(self, texts: Iterable[str | None]) -> None:
        """Examine more numbers of the file, and note which decimal separator they require or allow."""
        for text in texts:
            if not text or text.isdigit():
                continue
            digits = _SPACES.sub("", unicodedata.normalize("NFKC", text)).strip("¥$€£+-()%")
            points = digits.count(".")
            commas = digits.count(",")
            if points and commas:
                self.signs.setdefault(max(".,", key=digits.rfind), text)
            elif points + commas > 1:
                self.signs.setdefault("," if points else ".", text)
            elif points + commas == 1 and _SHAPE.fullmatch(digits):
                sign = "." if points else ","
                if re.fullmatch(r"[1-9]\d{0,2}[.,]\d{3}", digits):
                    self.ambiguous.setdefault(sign, text)
                else:
                    self.signs.setdefault(sign, text)

    def choose(self, separator: str) -> str:
        """Return the file's decimal separator, `.` or `,`, or "" if no number contains either.

        `separator` is the file's field delimiter.

        Raises:
            ParseError: the numbers do not show which separator is meant, or some numbers require each of the two.
        """
        if len(self.signs) == 2:
            raise ParseError(f"{self.signs['.']} has a decimal point, but {self.signs[',']} has a decimal comma")
        if self.signs:
            return next(iter(self.signs))
        example = self.ambiguous.get(",") or (self.ambiguous.get(".") if separator == ";" else None)
        if example is None:
            return "." if self.ambiguous else ""
        digits = re.sub(r"[.,]", "", example)
        raise ParseError(f"{example} could be {digits} or {re.sub(r'[.,]', '.', example)}")


def parse_number(text: str, decimal: str = ".") -> str | None:
    """Rewrite a number in PostgreSQL's input syntax, keeping every digit. Return None for a missing value.

    If `decimal` is empty, the text must be unambiguous by itself, which `1,234` is not.

    Raises:
        ParseError: the text is not a number, or uses the other decimal separator.
    """
    if _PLAIN.fullmatch(text) and decimal != ",":
        return text
    if not decimal:
        (evidence := DecimalEvidence()).add([text])
        decimal = evidence.choose(",") or "."
    cleaned = _SPACES.sub("", unicodedata.normalize("NFKC", text)).replace("−", "-")
    if cleaned.lower() in MISSING:
        return None
    is_negative = cleaned.startswith("(") and cleaned.endswith(")")
    match = _SHAPE.fullmatch(cleaned.strip("()").lstrip("¥$€£"))
    if match is None:
        raise ParseError
    sign, digits, exponent, magnitude = match.groups()
    grouping = "," if decimal == "." else "."
    whole, _, part = digits.partition(decimal)
    if grouping in part or decimal in part or (grouping in whole and not _GROUPED.fullmatch(whole)):
        raise ParseError(f"expected a decimal {'point' if decimal == '.' else 'comma'}")
    value = f"{whole.replace(grouping, '') or '0'}{'.' if part else ''}{part}"
    if exponent or magnitude:
        if magnitude and magnitude.lower() not in MAGNITUDES:
            raise ParseError
        shift = int(exponent or 0) + MAGNITUDES.get(magnitude.lower(), 0)
        if abs(shift) > 400:
            raise ParseError("the exponent is out of range")
        value = f"{Decimal(f'{value}e{shift}'):f}"
    return f"-{value}" if is_negative or sign == "-" else value


def multiply_exactly(number: str, factor: int | Decimal) -> str:
    """Multiply a number, given as text, by `factor` without losing any digit."""
    with localcontext(prec=500):
        return f"{Decimal(number) * factor:f}"


def round_to_scale(number: str, scale: int) -> str:
    """Round to `scale` decimal places, half away from zero like PostgreSQL."""
    with localcontext(prec=500):
        return f"{Decimal(number).quantize(Decimal(1).scaleb(-scale), ROUND_HALF_UP):f}"


def trim_zeros(number: str, scale: int) -> str:
    """Remove trailing zeros if a number has more than `scale` decimal places."""
    return number.rstrip("0").rstrip(".") if decimal_places(number) > scale else number


def decimal_places(number: str) -> int:
    """Return the number of digits after the decimal point in a number."""
    return len(number.partition(".")[2])


def without_noise(number: str, scale: int, *, is_computed: bool = False) -> str:
    """Remove the digits beyond `scale` decimal places if they are only rounding noise from a binary float.

    Any other digits are kept. For example, `132.08999599999999` is the float64 nearest to 132.089996, `10.1099996567`
    is the float32 10.11 with ten decimal places, and `0.009869999` is the float32 nearest to 0.00987. If `is_computed`,
    long numbers were computed from float32 values, so their digits beyond that precision are noise too. A column that
    consists entirely of float32 values is handled by `values.read_numbers`.
    """
    value = float(number)
    digits = _significant_digits(number)
    if digits < 7 or not 1e-30 < abs(value) < 1e30:
        return number
    short = trim_zeros(round_to_scale(number, scale), 0)
    exact = Decimal(number)
    error = abs(exact - Decimal(short))
    if error <= abs(exact) * _FLOAT32_ERROR and (
        (is_computed and digits >= 10) or (digits == 7 and _significant_digits(short) <= 4 < scale)
    ):
        return short
    is_tiny = error <= min(abs(exact) * _FLOAT64_ERROR, Decimal(1).scaleb(-scale - 3))
    if is_tiny and (digits <= 17 or Decimal(f"{value:.{digits}g}") == exact):
        return short
    narrow = _float32(value)
    short = f"{Decimal(f'{value:.{min(digits - 5, 7)}g}'):f}"
    is_printed = digits >= 11 and Decimal(f"{narrow:.{digits}g}") == exact != Decimal(narrow)
    return short if is_printed and _float32(float(short)) == narrow and decimal_places(short) <= scale else number


def _significant_digits(number: str) -> int:
    return len(number.replace(".", "").lstrip("-0"))


def _float32(value: float) -> float:
    return float(unpack("f", pack("f", value))[0])
