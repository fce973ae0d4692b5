"""Prevent the deletion of a saved document if it is the only copy, because the document has left MongoDB."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime

from tiering import errors
from tiering.model import Dataset, Unit
from tiering.model.text import plural
from tiering.stores.opening import Stores
from tiering.stores.postgres.copy_text import encode_rows
from tiering.tradingagents.stubs.check import named_rows


def require_untrimmed(stores: Stores, dataset: Dataset, keys: Mapping[Unit, set[bytes]], now: datetime) -> None:
    """Raise HeldError if any of these rows is the only copy of a document that the gateway moved out of MongoDB."""
    places = [dataset.key.index(name) for name in ("namespace", "id", "version")]
    selected = set[bytes]()
    for fields in (key.split(b"\t") for unit_keys in keys.values() for key in unit_keys):
        namespace, identity, version = (fields[place] for place in places)

        # A version that was saved again has the key `hash@time`, but a resolved stub names only the hash.
        selected.add(b"%s\t%s\t%s\n" % (namespace, identity, version.partition(b"@")[0]))

    namespaces = [
        name
        for name, ref in named_rows(stores, min(keys).begin, max(keys).end, now)
        if encode_rows([(name, ref.id, ref.version)], ["text"] * 3) in selected
    ]
    if namespaces:
        cause = (
            f"the rows include the only copy of {plural(len(namespaces), 'document')} that the gateway moved out of "
            "MongoDB"
        )
        hint = (
            "Nothing was deleted. First delete the documents through the gateway, or bring them back with "
            f"`tiering gateway recall {namespaces[0]}`."
        )
        raise errors.HeldError("delete from", dataset.name, cause, hint)
