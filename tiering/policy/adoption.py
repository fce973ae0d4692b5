"""Parse the optional `adopted_collections:` section, which overrides how `tiering adopt` stores a collection."""

from __future__ import annotations

from dataclasses import dataclass
from zoneinfo import available_timezones

from tiering.policy.gateway import read_field_paths
from tiering.policy.reader import PolicyKey, read_sections

SECTION = "adopted_collections"
KEYS = ("time", "time_zone", "subject", "encrypt")
NO_TIME = "none"


@dataclass(frozen=True, slots=True)
class CollectionRule:
    """The owner's choices for some collections of TradingAgents-CN. Whatever is left empty is inferred.

    Attributes:
        pattern: A collection's name, in which `*` stands for any text.
        time: The field that dates a document, or `NO_TIME` to keep only each document's last version.
        time_zone: The zone of times that are text without an offset.
        subject: The fields that hold the ID of a document's owner.
        encrypt: Whether all documents are encrypted, and not only those with a field such as a password.
    """

    pattern: str = "*"
    time: str = ""
    time_zone: str = ""
    subject: tuple[str, ...] = ()
    encrypt: bool | None = None


def parse_rules(text: str, file: str) -> list[CollectionRule]:
    """Read the section from the text of a policy file. Raises PolicyError if it is invalid."""
    at = PolicyKey(file, SECTION)
    return read_rules(read_sections(text, at).get(SECTION, {}), at)


def read_rules(body: object, at: PolicyKey) -> list[CollectionRule]:
    """Parse and validate the value of the section."""
    if not isinstance(body, dict):
        raise at.error(
            "the value must be a mapping of collections", "Write, for example, real_trades: {time: traded_at}."
        )
    return [_read_rule(str(pattern), value, at / pattern) for pattern, value in body.items()]


def _read_rule(pattern: str, body: object, at: PolicyKey) -> CollectionRule:
    fields = at.read_mapping(body, KEYS)
    (time,) = read_field_paths([fields["time"]], at / "time") if "time" in fields else ("",)
    zone = str(fields.get("time_zone", ""))
    if "time_zone" in fields and zone not in available_timezones() - {"localtime"}:
        hint = "Write an IANA name, for example UTC or Asia/Shanghai."
        raise (at / "time_zone").error(f"{zone!r} is not a time zone", hint)
    encrypt = fields.get("encrypt")
    if not isinstance(encrypt, bool | None):
        raise (at / "encrypt").error(f"the value must be true or false, not {encrypt!r}")
    return CollectionRule(pattern, time, zone, read_field_paths(fields.get("subject", []), at / "subject"), encrypt)
