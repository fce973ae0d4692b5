"""Parse files of data quality rules ("suites"), and define the rules that apply to every dataset.

A suite is in the JSON format of Great Expectations. The parser checks only the structure of a suite.
lifecycle/checkpoints/trial.py has Great Expectations itself check that the rule types and their arguments exist.
"""

from __future__ import annotations

import json
import posixpath
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from tiering.errors import PolicyError
from tiering.model import Dataset, Unit
from tiering.model.table_time import time_axis
from tiering.policy import trading_names
from tiering.policy.reader import PolicyKey

SHIPPED_SUITES = ("default", *trading_names.TRADING_SUITES)
"""The names of the data quality suites that come with Tiering, in deployments/suites/. They need no path in a
policy.
"""

ROW_COUNT = "row_count"
KEY_NOT_NULL = "key_not_null"
INSIDE_UNIT = "inside_unit"
KEY_UNIQUE = "key_unique"
"""The name of the built-in data quality rule that no two rows share a key."""

SEVERITIES = ("critical", "warning", "info")
EXPECTATIONS_MAX = 2000
SIZE_BYTES_MAX = 1 << 20

_DEPTH_MAX = 20
_KEYS = (
    *("type", "kwargs", "meta", "notes", "description", "severity"),
    *("expectation_type", "id", "ge_cloud_id", "rendered_content", "expectation_context", "success_on_last_run"),
)
_NO_EFFECT = ("result_format", "catch_exceptions", "include_config", "batch_id")
_COLUMN_LISTS = ("expect_compound_", "expect_multicolumn_", "expect_select_column_")
_WORD_BOUNDARY = re.compile(r"(?<=[a-z])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])")
_UNSTORABLE = re.compile(r"[\x00\ud800-\udfff]")
_FORMAT_HINT = (
    "Save a suite with `json.dump(suite.to_json_dict(), file)`, or see docs/reference/tables.md#data-quality-checks."
)


@dataclass(frozen=True, slots=True, eq=False)
class Expectation:
    """One data quality rule (an "expectation") from a Great Expectations suite.

    Attributes:
        type, kwargs, severity: The same as in Great Expectations.
        rule: The name used in messages. Expectations with the same `meta.rule` and severity are reported together.
        annotations: The expectation's `meta`, `notes` and `description`, if the file has them.
    """

    type: str
    kwargs: Mapping[str, Any]
    rule: str
    severity: str = "critical"
    annotations: Mapping[str, Any] = field(default_factory=dict)

    @property
    def columns(self) -> tuple[str, ...]:
        """The names of the columns whose values or existence this expectation tests."""
        single_columns = [self.kwargs.get(name) for name in ("column", "column_A", "column_B")]
        column_list = self.kwargs.get("column_list") if self.type.startswith(_COLUMN_LISTS) else None
        return tuple(
            name for name in (column_list if isinstance(column_list, list) else single_columns) if isinstance(name, str)
        )

    @property
    def custom_description(self) -> str:
        """The description that the suite's author gave this expectation, or an empty string."""
        return str(self.annotations.get("meta", {}).get("description") or self.annotations.get("description") or "")

    @property
    def description(self) -> str:
        """A short description of the expectation for reports: the author's own, or else a list of its arguments."""
        arguments = {name: value for name, value in self.kwargs.items() if not name.startswith("column")}
        argument_text = ", ".join(
            f"{name}={json.dumps(value, ensure_ascii=False)}" for name, value in arguments.items()
        )
        return (self.custom_description or argument_text or self.type.replace("_", " "))[:200]

    @property
    def is_critical(self) -> bool:
        """Whether failing this expectation stops the move and quarantines the time range."""
        return self.severity == "critical"

    @property
    def describes_whole_unit(self) -> bool:
        """Whether the expectation tests a row count or a column statistic, and so applies only to a complete time
        range.
        """
        per_row = ("expect_column_value", "expect_column_pair", "expect_column_to_exist", "expect_column_type")
        return self.type.startswith(("expect_table_row_count", "expect_column_")) and not self.type.startswith(per_row)

    def to_json(self) -> dict[str, Any]:
        """Return the expectation as a JSON dict in the format of Great Expectations' `ExpectationConfiguration`."""
        config = {"type": self.type, "kwargs": dict(self.kwargs), "meta": {}, "severity": self.severity}
        return config | dict(self.annotations)


@dataclass(frozen=True, slots=True, eq=False)
class Suite:
    """A named list of data quality rules, parsed from a Great Expectations suite file."""

    name: str
    expectations: tuple[Expectation, ...]
    notes: tuple[str, ...] = ()


def read_suite_key(value: object, at: PolicyKey) -> tuple[str, str]:
    """Parse a dataset's `suite` key, which names its data quality rules.

    Return the value and the path of the suite's file. The path is empty for a suite that comes with Tiering.
    """
    if isinstance(value, str) and ("/" in value or value.lower().endswith(".json")) and "\x00" not in value:
        return value, posixpath.join(posixpath.dirname(at.file), value)
    try:
        return at.read_choice(value, SHIPPED_SUITES, "suite"), ""
    except PolicyError as exc:
        raise at.error(exc.cause, f"{exc.hint} For a suite of your own, write the path of its .json file.") from None


def parse_suite(text: str, file: str) -> Suite:
    """Parse a suite file of Great Expectations 1.x or 0.18. `file` is used only in error messages.

    Raises:
        PolicyError: the text is not JSON or not a suite.
    """
    at = PolicyKey(file)
    document = _load_json(text, at)
    if not isinstance(document, dict) or not isinstance(bodies := document.get("expectations"), list):
        raise at.error("the file is not an expectation suite, because it has no list `expectations`", _FORMAT_HINT)
    if len(bodies) > EXPECTATIONS_MAX:
        raise at.error(f"the suite has {len(bodies):,} expectations; the limit is {EXPECTATIONS_MAX:,}")
    parameters = document.get("suite_parameters") or document.get("evaluation_parameters") or {}
    if not isinstance(parameters, dict):
        raise (at / "suite_parameters").error("the value must be a mapping of names to values")
    expectations = [
        _read_expectation(body, parameters, at / "expectations" / index) for index, body in enumerate(bodies)
    ]
    name = document.get("name") or document.get("expectation_suite_name") or posixpath.basename(file)
    notes = document.get("notes") or []
    texts = tuple(map(str, notes if isinstance(notes, list) else [notes]))
    return Suite(str(name), tuple(_with_distinct_rules(expectations)), texts)


def _load_json(text: str, at: PolicyKey) -> object:
    def reject_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        members: dict[str, Any] = {}
        for key, value in pairs:
            if key in members:
                raise at.error(f"the file has the duplicate key {key!r}", "Remove one of the two entries.")
            members[key] = value
        return members

    try:
        document = json.loads(text, object_pairs_hook=reject_duplicates)
    except json.JSONDecodeError as exc:
        raise at.error(
            f"the file is not JSON in line {exc.lineno}, column {exc.colno}: {exc.msg}", _FORMAT_HINT
        ) from None
    except ValueError, RecursionError:
        raise at.error(
            "the JSON cannot be parsed, because a number is too long or values are nested too deeply"
        ) from None
    _check_values(document, at, 0)
    return document


def _check_values(value: object, at: PolicyKey, depth: int) -> None:
    if depth > _DEPTH_MAX:
        raise at.error(f"the JSON values are nested too deeply. Use at most {_DEPTH_MAX} levels")
    if isinstance(value, str) and _UNSTORABLE.search(value):
        raise at.error(f"{value[:80]!r} contains NUL or an unpaired surrogate, which PostgreSQL cannot store")
    if isinstance(value, dict | list):
        for item in (*value, *value.values()) if isinstance(value, dict) else value:
            _check_values(item, at, depth + 1)


def _read_expectation(value: object, parameters: Mapping[str, Any], at: PolicyKey) -> Expectation:
    if not isinstance(value, dict):
        raise at.error("an expectation must be a mapping with `type` and `kwargs`", _FORMAT_HINT)
    body = at.read_mapping(value, _KEYS)
    name = body.get("type") or body.get("expectation_type")
    if not isinstance(name, str):
        raise (at / "type").error(
            "this required key is missing", "Write, for example, expect_column_values_to_not_be_null."
        )
    raw_kwargs = body.get("kwargs") or {}
    meta = body.get("meta") or {}
    if not isinstance(raw_kwargs, dict) or not isinstance(meta, dict):
        raise at.error("`kwargs` and `meta` must be mappings")
    kwargs = {
        key: _substitute_parameter(argument, parameters, at / "kwargs" / key) for key, argument in raw_kwargs.items()
    }
    kwargs = {key: argument for key, argument in kwargs.items() if key not in _NO_EFFECT}
    severity = kwargs.pop("severity", None) or body.get("severity") or "critical"
    texts = {key: body[key] for key in ("notes", "description") if body.get(key)}
    if not isinstance(texts.get("description", ""), str):
        raise (at / "description").error("the value must be a string")
    return Expectation(
        type=_WORD_BOUNDARY.sub("_", name).lower(),
        kwargs=kwargs,
        rule=meta["rule"] if isinstance(meta.get("rule"), str) else "",
        severity=(at / "severity").read_choice(str(severity).lower(), SEVERITIES, "severity"),
        annotations={"meta": meta, **texts},
    )


def _substitute_parameter(value: object, parameters: Mapping[str, Any], at: PolicyKey) -> object:
    """Resolve a `{"$PARAMETER": name}` argument from the suite's `parameters`. Return any other value unchanged."""
    if not isinstance(value, dict) or "$PARAMETER" not in value:
        return value
    if not isinstance(name := value["$PARAMETER"], str) or name not in parameters:
        raise at.error(f"the suite parameter {name!r} has no value", "Add it to `suite_parameters` in this file.")
    return parameters[name]


def _with_distinct_rules(expectations: Sequence[Expectation]) -> Iterator[Expectation]:
    """Give unnamed expectations a rule name, and add a number to names that would otherwise collide."""
    taken_names = {ROW_COUNT, KEY_NOT_NULL, INSIDE_UNIT, KEY_UNIQUE}
    names: dict[object, str] = {}
    for position, expectation in enumerate(expectations, start=1):
        group = (expectation.rule, expectation.severity) if expectation.rule else position
        if group not in names:
            name = expectation.rule or (
                f"{expectation.type}({', '.join(expectation.columns)})" if expectation.columns else expectation.type
            )
            while name in taken_names:
                name = f"{name} #{position}"
            names[group] = name
            taken_names.add(name)
        yield replace(expectation, rule=names[group])


def common_expectations(dataset: Dataset, unit: Unit, row_count_before: int | None) -> list[Expectation]:
    """Return the built-in data quality rules for a time range: it has enough rows, all within the range, with unique
    keys.

    These rules apply in addition to the dataset's own suite. An append-only dataset has no rules about keys.
    """

    def expect(name: str, rule: str, description: str, **kwargs: object) -> Expectation:
        return Expectation(
            f"expect_{name}", kwargs, rule, annotations={"meta": {"rule": rule, "description": description}}
        )

    key = dataset.key
    time = dataset.time_column
    floor = row_count_floor(unit, row_count_before)
    has_rows = f"there are rows, and not far fewer than in the previous unit: at least {floor}"
    if dataset.table or dataset.collection:  # unlike a feed, an application has quiet months; the report warns of them
        floor = 1
        has_rows = "there are rows"
    not_null = f"no part of the key ({', '.join(key)}) is NULL"
    unique_key = f"no two rows share a key ({', '.join(key)})"
    if dataset.table:
        unique_key += "; a table that may have such rows needs `append_only: true` instead of `key`"
    expectations = [
        expect("table_row_count_to_be_between", ROW_COUNT, has_rows, min_value=floor),
        *(expect("column_values_to_not_be_null", KEY_NOT_NULL, not_null, column=name) for name in key),
    ]
    # Without this expectation, the sealed table's CHECK constraint still keeps other rows out.
    if bounds := time_axis(dataset).checkpoint_bounds(unit):
        in_unit = {"column": time, "min_value": bounds[0], "max_value": bounds[1], "strict_max": True}
        description = f"{time} lies inside the unit"
        expectations.append(expect("column_values_to_be_between", INSIDE_UNIT, description, **in_unit))
    if len(key) > 1:
        expectations.append(expect("compound_columns_to_be_unique", KEY_UNIQUE, unique_key, column_list=list(key)))
    else:
        expectations.append(expect("column_values_to_be_unique", KEY_UNIQUE, unique_key, column=key[0]))
    if dataset.append_only:
        return [expectation for expectation in expectations if expectation.rule in (ROW_COUNT, INSIDE_UNIT)]
    return expectations


COMPARED_ROWS_MIN = 100
"""The fewest rows that the previous time range must have for its row count to be compared with the next one's.

Smaller counts, as in a new dataset or a monthly series, are not worth comparing.
"""

FAIL_BELOW = 0.10
WARN_BELOW = 0.50
"""Warn if a time range has less than this fraction of the previous range's rows. Below `FAIL_BELOW`, the check fails.

Both fractions allow for half-day trading sessions, dropped venues and foreign holidays.
"""


def is_row_count_comparable(unit: Unit, row_count_before: int | None) -> bool:
    """Return whether a time range can be expected to have about as many rows as the previous one.

    It cannot if the previous range is missing or tiny, on weekends, when most markets are closed, or for ranges shorter
    than a day, because nights are quiet.
    """
    if row_count_before is None or row_count_before < COMPARED_ROWS_MIN:
        return False
    days = (unit.end - unit.begin).days
    return days > 1 or (days == 1 and unit.begin.weekday() < 5)


def row_count_floor(unit: Unit, row_count_before: int | None, share: float = FAIL_BELOW) -> int:
    """Return the fewest rows that a time range should have: `share` of the previous range's if comparable, otherwise
    1.
    """
    if row_count_before is None or not is_row_count_comparable(unit, row_count_before):
        return 1
    return max(1, int(row_count_before * share))
