"""Draw units with planted bad rows, and suites of every compiled expectation type for them."""

from __future__ import annotations

import random

from tiering.lifecycle.checkpoints.plan import COMPILED_TYPES

INTEGERS = ("-1", "0", "1", "2", "7", "100")
DECIMALS = ("-0.01", "0", "0.1", "0.5", "1", "2.5", "100")
ODD_FLOATS = ("NaN", "Infinity", "-Infinity", "-0", "1e30", "0.10000001")
TEXTS = ("a", "ab", "abc", "A1", "50%", "it's")
ODD_TEXTS = ("", " ", "é", "e\u0301", "数据", "🙂", "a\nb", "a\\b", "a_c", "x" * 300)
TIMES = ("2024-01-05T00:00:00", "2024-01-05T08:00:00", "2024-01-05T12:00:00.5", "2024-01-05T23:59:59.999999")
ODD_TIMES = ("2024-01-04T23:59:59.999999", "2024-01-06T00:00:00", "1969-12-31T23:59:59")

# Column → its type, its usual values, and the planted ones. NULL is planted in all but `id`.
COLUMNS = {
    "ts": ("timestamptz", TIMES, (*ODD_TIMES, "infinity")),
    "local": ("timestamp", TIMES, ODD_TIMES),
    "until": ("timestamp", TIMES, ODD_TIMES),
    "day": ("date", ("2024-01-05",), ("2024-01-04", "2024-01-06", "1960-01-01", "-infinity")),
    "small": ("smallint", INTEGERS, ("32767", "-32768")),
    "whole": ("integer", INTEGERS, ("2147483647",)),
    "big": ("bigint", INTEGERS, ("9223372036854775807", "-9223372036854775808", "9007199254740993")),
    "single": ("real", DECIMALS, ODD_FLOATS),
    "double": ("double precision", DECIMALS, ODD_FLOATS),
    "other": ("double precision", DECIMALS, ODD_FLOATS),
    "price": ("numeric(18,2)", DECIMALS, ("9999999999999999.99", "0.01", "NaN")),
    "cost": ("numeric(9,2)", DECIMALS, ("0.11", "-100")),
    "wide": ("numeric(30,10)", DECIMALS, ("0.1000000001", "NaN")),
    "free": ("numeric", DECIMALS, ("NaN", "Infinity", "-Infinity", "0.100000000000000000001")),
    "name": ("text", TEXTS, ODD_TEXTS),
    "Label": ("varchar(400)", TEXTS, ODD_TEXTS),
    "code": ("char(3)", TEXTS[:3], ("", "é")),
    "flag": ("boolean", ("t",), ("f",)),
    "sure": ("boolean", ("t",), ("f",)),
}
NUMBERS = ("id", "small", "whole", "big", "single", "double", "other", "price", "cost", "wide", "free")
DATED = ("ts", "local", "until", "day")
WORDS = ("name", "Label")
ALIKE = (("double", "other"), ("price", "cost"), ("local", "until"), ("big", "double"), ("small", "whole"))
BOUNDS = (-1, -0.01, 0, 0.1, 0.105, 0.5, 1, 2.5, 7, 100, 2**53, 2**63, 1e30)
TIME_BOUNDS = (
    ("2024-01-04", "2024-01-05", "2024-01-06"),
    TIMES,
    ("2024-01-05T08:00:00+08:00", "2024-01-05T08:00:00Z", "2024-01-05T07:00:00.5-05:00", "2024-01-06T00:00:00+00:00"),
)


def draw_rows(dice: random.Random) -> list[tuple[object, ...]]:
    """Draw `id` and the values of COLUMNS as text. Some columns are clean, some have bad values, some are all NULL."""
    count = dice.choice((0, 1, 2, 10, 20, 40, 40, 100))
    values = [[number if dice.random() > 0.02 else 0 for number in range(count)]]
    for _, usual, odd in COLUMNS.values():
        planted = dice.choice((0, 0.05, 0.3))
        nulls = dice.choice((0, 0, 0, 0.1, 0.1, 0.5, 1))
        some = dice.sample(odd, dice.randint(1, len(odd)))
        drawn = (dice.choice(some if dice.random() < planted else usual) for _ in range(count))
        values.append([None if dice.random() < nulls else value for value in drawn])
    return list(zip(*values, strict=True))


def draw_suite(dice: random.Random) -> list[dict[str, object]]:
    """Draw one expectation of each compiled type, and more of those whose meaning depends most on the column."""
    types = [
        *COMPILED_TYPES,
        *["expect_column_values_to_be_between"] * 4,
        "expect_column_pair_values_a_to_be_greater_than_b",
    ]
    suite = []
    for name in types:
        kwargs = _arguments(dice, name.removeprefix("expect_"))
        if any(word in name for word in ("value", "compound")) and dice.random() < 0.4:
            kwargs["mostly"] = dice.choice((0, 0.5, 0.9, 0.95))
        severity = "info" if kwargs.get("column") == "absent" else dice.choice(("critical", "critical", "warning"))
        suite.append({"type": name, "kwargs": kwargs, "severity": severity})
    return suite


def _arguments(dice: random.Random, name: str) -> dict[str, object]:
    anything = {"column": dice.choice(["id", *COLUMNS])}
    text = {"column": dice.choice(WORDS)}
    number = {"column": dice.choice(NUMBERS)}
    match name:
        case "column_values_to_be_between" if dice.random() < 0.3:
            return {"column": dice.choice(DATED)} | _bounds(dice, dice.choice(TIME_BOUNDS))
        case "column_values_to_be_between":
            ends = {"min_value": "-Infinity", "strict_min": True}, {"max_value": float("inf"), "strict_max": True}
            return number | _bounds(dice, BOUNDS) | dice.choice((*ends, {"max_value": "Infinity"}, {}, {}, {}))
        case "column_min_to_be_between" | "column_max_to_be_between":
            return number | _bounds(dice, BOUNDS)
        case "column_mean_to_be_between" | "column_sum_to_be_between":
            # A sum of doubles depends on the order of its terms, so no bound is one that a sum can equal.
            return number | _bounds(dice, (-1.234567, 0.123457, 14.56789, 321.98765, 1.2345e20))
        case "column_values_to_be_null" | "column_values_to_not_be_null" | "column_values_to_be_unique":
            return anything if anything["column"] != "code" else text
        case "column_values_to_be_in_set" | "column_values_to_not_be_in_set":
            column = dice.choice((*NUMBERS, *WORDS, *WORDS, "code", "flag"))
            pool = BOUNDS[:-1] if column in NUMBERS else (True, False) if column == "flag" else (*TEXTS, *ODD_TEXTS)
            chosen = dice.sample(pool, dice.randint(1, len(pool)))
            return {"column": column, "value_set": chosen + [None] * (dice.random() < 0.2)}
        case "column_value_lengths_to_be_between":
            return text | _bounds(dice, (0, 1, 2, 3, 299))
        case "column_value_lengths_to_equal":
            return text | {"value": dice.randrange(4)}
        case "column_values_to_match_regex" | "column_values_to_not_match_regex":
            return text | {"regex": dice.choice(("^a", "b$", "^[a-c]+$", "[0-9]", "%", "^$", "数|é", "\\\\", "'s"))}
        case "column_values_to_match_like_pattern" | "column_values_to_not_match_like_pattern":
            return text | {"like_pattern": dice.choice(("a%", "%b", "%b%", "_", "a_b", "a_c", "%", "", "%\\%", "__"))}
        case "column_pair_values_a_to_be_greater_than_b" | "column_pair_values_to_be_equal":
            is_equality = name.endswith("equal")
            pairs = [*ALIKE, dice.sample(NUMBERS, 2), dice.sample(DATED, 2), *[WORDS, ("flag", "sure")] * is_equality]
            a, b = dice.sample(dice.choice(pairs), 2)
            ignored = _maybe(dice, "ignore_row_if", "both_values_are_missing", "either_value_is_missing", "neither")
            return {"column_A": a, "column_B": b} | ignored | ({} if is_equality else _maybe(dice, "or_equal", True))
        case "compound_columns_to_be_unique":
            ignored = _maybe(dice, "ignore_row_if", "all_values_are_missing", "any_value_is_missing", "never")
            return {"column_list": dice.sample((*NUMBERS, *DATED, *WORDS), dice.randint(2, 3))} | ignored
        case "table_row_count_to_be_between":
            return _bounds(dice, (0, 1, 10, 40, 100))
        case "table_row_count_to_equal":
            return {"value": dice.choice((0, 1, 40))}
        case "column_to_exist":
            return dice.choice((anything, {"column": "absent"}))
    raise AssertionError(f"expect_{name} is compiled, but never drawn")


def _bounds(dice: random.Random, ascending: tuple[object, ...]) -> dict[str, object]:
    low, high = sorted(dice.choices(range(len(ascending)), k=2))
    lower = {"min_value": ascending[low]} | _maybe(dice, "strict_min", True, False)
    upper = {"max_value": ascending[high]} | _maybe(dice, "strict_max", True, False)
    return dice.choice((lower, upper, lower | upper, lower | upper))


def _maybe(dice: random.Random, name: str, *values: object) -> dict[str, object]:
    return dice.choice([{}, *({name: value} for value in values)])
