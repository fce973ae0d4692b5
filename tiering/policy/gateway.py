"""Parse the optional `hot_windows:` section of the policy file.

The section says how long documents stay in MongoDB before Tiering's MongoDB proxy (the gateway) moves them out.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

from tiering.model import Span
from tiering.policy.reader import PolicyKey, read_sections

SECTION = "hot_windows"
KEYS = ("time", "window", "series", "lookups", "keep", "unused", "subject")
_NAMESPACE = re.compile(r"(?!(admin|config|local|tiering_gateway)\.)[^./\\ \"$\0]+\.(?!system\.)[^$\0]+")
_NAME = r"(?!\d+(\.|$))[^.$\0]+"


@dataclass(frozen=True, slots=True)
class HotWindow:
    """The rule for which documents of a collection stay in MongoDB, and which the gateway moves out.

    Attributes:
        namespace: The collection, as `database.collection`.
        series: Documents with the same values in these fields form a series, and are moved out and back together.
        lookups: Other fields by which applications search for documents.
        keep: The number of documents of each series that stay even if they are older than the window.
        unused: Documents that were brought back stay until no command has accessed them for this long.
        subject: The fields that identify a person, for erasure.
    """

    namespace: str
    time: str
    length: Span
    series: tuple[str, ...]
    lookups: tuple[str, ...]
    keep: int
    unused: Span
    subject: tuple[str, ...]


def parse_gateway(text: str, file: str) -> list[HotWindow]:
    """Parse the `hot_windows` section from the text of a policy file. Raises PolicyError if it is invalid."""
    at = PolicyKey(file, SECTION)
    return read_gateway(read_sections(text, at).get(SECTION, {}), at)


def read_gateway(body: object, at: PolicyKey) -> list[HotWindow]:
    """Parse and validate the value of the `hot_windows` section."""
    if not isinstance(body, dict):
        raise at.error(
            "the value must be a mapping of collections", "Write, for example, shop.orders: {time: at, window: 1y}."
        )
    return [_read_window(namespace, value, at / namespace) for namespace, value in body.items()]


def _read_window(namespace: object, body: object, at: PolicyKey) -> HotWindow:
    if not isinstance(namespace, str) or not _NAMESPACE.fullmatch(namespace):
        raise at.error("this key is not the name of an application's collection", "Write DATABASE.COLLECTION.")
    fields = at.read_mapping(body, KEYS)
    for key in ("time", "window"):
        if fields.get(key) is None:
            raise (at / key).error(
                "this required key is missing", "Give every collection the keys `time` and `window`."
            )
    time = fields["time"]
    if not isinstance(time, str) or not re.fullmatch(_NAME, time) or time == "_id":
        raise (at / "time").error(f"the value must be a top-level field other than _id, not {time!r}")
    hint = "Write 0 or a larger whole number."
    keep_count = (at / "keep").read_number(
        fields.get("keep", 1), lambda n: isinstance(n, int) and n >= 0, "count", hint
    )
    return HotWindow(
        namespace=namespace,
        time=time,
        length=(at / "window").read_span(fields["window"]),
        series=read_field_paths(fields.get("series", []), at / "series"),
        lookups=read_field_paths(fields.get("lookups", []), at / "lookups"),
        keep=int(keep_count),
        unused=(at / "unused").read_span(fields.get("unused", "7d")),
        subject=read_field_paths(fields.get("subject", "user_id"), at / "subject"),
    )


def read_field_paths(value: object, at: PolicyKey) -> tuple[str, ...]:
    """Require one dotted field path, or a list of them."""
    names = value if isinstance(value, list) else [value]
    for name in names:
        if not isinstance(name, str) or not re.fullmatch(rf"{_NAME}(\.{_NAME})*", name):
            raise at.error(f"{name!r} is not a field name", "Write names or dotted paths, such as [symbol, author.id].")
    return tuple(map(str, names))
