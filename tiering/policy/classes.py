"""Parse the data classes of the policy file: named sets of ages at which data is moved, compressed and deleted.

Any top-level key that contains ages and is not a known section defines a data class.

If a dataset has no `schema:` key and its table is missing, Tiering creates the table with its bundled script of the
same name. This happens only if the script defines the columns of the dataset's key.

Removing MongoDB from a policy file does not stop the embedded MongoDB server, which may hold the only copy of its data.

Rejected alternatives:

- A section `classes:`. The top-level notation must stay, so there would be two notations for the same thing.
- `schema:` paths in the bundled policy file. A copy of the file in another directory would not find the scripts.
- Having the parser reject a policy that moves nothing. An upgrade would stop the backups of users with such a policy.
- Choosing the servers with options of `tiering up`. The policy file would no longer be the only place that says which
  servers are used.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Collection, Mapping

from tiering.errors import PolicyError
from tiering.model import Policy, Span
from tiering.model.choices import AgeFrom
from tiering.policy import move_when
from tiering.policy.reader import PolicyKey
from tiering.policy.spans import is_never_longer
from tiering.policy.spellings import SECTION_HINTS

STAGES = ("hot_to_warm", "warm_to_cold", "compression", "retention")
"""The age settings of a data class, in the order of the short form `7d/2y/7d/10y`."""

AGE_FROM = "age_from"
INHERITED_KEYS = (AGE_FROM, move_when.KEY)
"""The keys of a dataset that its data class can set for it."""

IN_TIME_ORDER = ("hot_to_warm", "compression", "warm_to_cold", "retention")
NEVER = ("–", "—", "-", "", "none", "never")
ALL = "all"
"""The name of the Prefect deployments that work on all data classes. No class may have this name."""

_NAME = re.compile(r"[A-Za-z][A-Za-z0-9_-]{0,39}")
_EXAMPLE = "{hot_to_warm: 7d, warm_to_cold: 6mo, retention: 5y}"


def deployment_name(data_class: str) -> str:
    """Return the name of a class's Prefect deployments: `market-data` for `market_data`."""
    return data_class.lower().replace("_", "-")


def read_classes(document: Mapping[str, object], sections: Collection[str], at: PolicyKey) -> dict[str, Policy]:
    """Parse the data classes of a policy file, which are its top-level keys other than `sections`, in file order."""
    _reject_sections(document.get("datasets"), sections, at / "datasets")
    classes: dict[str, Policy] = {}
    class_by_deployment: dict[str, str] = {}
    for name, body in document.items():
        if name in sections or is_age_rule(name, body):
            continue
        if not _has_ages(body):
            advice = _suggest_section(name, [*sections, AGE_FROM], 0.6) or f"Sections: {', '.join(sections)}."
            hint = (
                SECTION_HINTS.get(name)
                or f"{advice} To define a data class with this name, give it ages, such as {_EXAMPLE}."
            )
            raise (at / name).error("this is an unknown key", hint)
        _check_name(name, class_by_deployment, at / name)
        class_by_deployment[deployment_name(name)] = name
        try:
            classes[name] = _read_policy(name, body, at / name)
        except PolicyError as exc:  # a misspelt section can have keys that are named after stages
            if advice := _suggest_section(name, sections, 0.8):
                raise PolicyError(exc.operation, exc.subject, exc.cause, f"{advice} If not: {exc.hint}") from None
            raise
    return classes


def is_age_rule(name: object, body: object) -> bool:
    """Return whether a top-level key is the setting `age_from`, and not a data class with that name."""
    return name == AGE_FROM and not _has_ages(body)


def read_age_from(value: object, at: PolicyKey) -> AgeFrom:
    """Parse the key `age_from` of the policy file, of a data class or of a dataset."""
    return AgeFrom(at.read_choice(value, [*AgeFrom], "value"))


def _reject_sections(datasets: object, sections: Collection[str], at: PolicyKey) -> None:
    for name, body in datasets.items() if isinstance(datasets, dict) else ():
        if isinstance(body, dict) and isinstance(class_name := body.get("class"), str) and class_name in sections:
            raise (at / name / "class").error(
                f"{class_name!r} is a section of the policy file, so it cannot be the name of a data class",
                "Rename the class.",
            )


def _has_ages(body: object) -> bool:
    """Return whether a YAML value looks like a data class's age settings, such as `hot_to_warm: 7d`, even if
    misspelt.
    """
    if isinstance(body, dict):
        return any(difflib.get_close_matches(str(key), STAGES, cutoff=0.8) for key in body)
    return isinstance(body, str) and "/" in body


def _suggest_section(name: object, sections: Collection[str], cutoff: float) -> str:
    matches = difflib.get_close_matches(str(name), sections, n=1, cutoff=cutoff)
    return f"Did you mean {matches[0]!r}?" if matches else ""


def _check_name(name: object, class_by_deployment: Mapping[str, str], at: PolicyKey) -> None:
    if not isinstance(name, str) or not _NAME.fullmatch(name):
        hint = "" if isinstance(name, str) else "YAML does not read this key as text: put it in quotes."
        raise at.error(
            "the class name is not valid. Use up to 40 characters from A-Z, a-z, 0-9, _ and -, starting with a letter",
            hint,
        )
    deployment = deployment_name(name)
    if deployment == ALL:
        raise at.error(f"the name {ALL!r} is reserved for the deployments that cover every class", "Rename the class.")
    if deployment in class_by_deployment:
        cause = (
            f"the Prefect deployments of this class would be named {deployment!r}, like those of "
            f"{class_by_deployment[deployment]!r}"
        )
        raise at.error(cause, "Rename one of the two classes.")


def _read_policy(name: str, body: object, at: PolicyKey) -> Policy:
    if isinstance(body, str):
        parts = [part.strip() for part in body.split("/")]
        if len(parts) != len(STAGES):
            raise at.error(
                f"the short form of a data class must have {len(STAGES)} parts: {'/'.join(STAGES)}",
                "Write, for example, 7d/2y/–/10y.",
            )
        body = dict(zip(STAGES, parts, strict=True))
    fields = at.read_mapping(body, (*STAGES, *INHERITED_KEYS))
    if AGE_FROM in fields:
        read_age_from(fields[AGE_FROM], at / AGE_FROM)
    ages = read_ages({key: value for key, value in fields.items() if key in STAGES}, at)
    policy = Policy(name=name, **(dict.fromkeys(STAGES) | ages))
    require_retention(policy, body, at)
    check_stages(policy, at)
    return policy


def read_ages(body: object, at: PolicyKey) -> dict[str, Span | None]:
    """Parse the age settings, such as `hot_to_warm: 7d`, of a data class or a dataset. A disabled setting becomes
    None.
    """
    ages: dict[str, Span | None] = {}
    for stage, value in at.read_mapping(body, STAGES).items():
        is_disabled = value is None or (isinstance(value, str) and value.strip().lower() in NEVER)
        ages[stage] = None if is_disabled else (at / stage).read_span(value)
        if ages[stage] == Span():
            raise (at / stage).error(
                "the age of a stage cannot be zero", "Write an age such as 7d. To disable the stage, write a dash (–)."
            )
    return ages


def require_retention(policy: Policy, ages: object, at: PolicyKey) -> None:
    """Raise PolicyError unless a retention is set or is explicitly `never`. A blank or dash may be an oversight."""
    is_unlimited = isinstance(ages, dict) and str(ages.get("retention")).strip().lower() == "never"
    if policy.retention is None and not is_unlimited:
        hint = "Write, for example, `retention: 10y`, or `retention: never` to keep the data indefinitely."
        raise (at / "retention").error("this key is missing, and every data class needs a retention", hint)


def check_stages(policy: Policy, at: PolicyKey, *, expires: bool = True) -> None:
    """Raise PolicyError unless the ages satisfy hot_to_warm <= compression <= warm_to_cold <= retention.

    If `expires` is False, setting a retention is an error too.
    """
    if policy.retention and not expires:
        hint = (
            "Write overrides: {retention: –} to turn the retention off. `tiering delete` removes originals that you "
            "no longer need."
        )
        raise (at / "retention").error(
            "this dataset of originals cannot expire, because it holds the only copy of the documents that were "
            "trimmed from your MongoDB",
            hint,
        )
    stage_ages = [(stage, age) for stage in IN_TIME_ORDER if (age := getattr(policy, stage)) is not None]
    for (early, early_age), (late, late_age) in zip(stage_ages, stage_ages[1:], strict=False):
        if not is_never_longer(early_age, late_age):
            raise (at / late).error(
                f"the stages are out of order: {late} ({late_age}) comes before {early} ({early_age})",
                f"Choose ages so that {' ≤ '.join(IN_TIME_ORDER)}, whatever the length of a month is.",
            )
