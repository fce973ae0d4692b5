"""Open a client in a new process, and print each first read's row count or error, with the packages it imported."""

import json
import sys
from datetime import UTC, datetime

from tiering import errors
from tiering.access import open_sync_access

COLD, HOT, END = (datetime(year, 6, 15, tzinfo=UTC) for year in (2023, 2026, 2027))
LARGE_PACKAGES = {"botocore", "duckdb", "numba", "pandas", "pyarrow", "pymongo"}


def main() -> None:
    outcomes = {}
    with open_sync_access() as access:
        for name, begin, form in (("hot", HOT, "rows"), ("pandas", HOT, "pandas"), ("cold", COLD, "rows")):
            absent = LARGE_PACKAGES - sys.modules.keys()
            try:
                outcome = len(access.read("market_bars", begin, END, form=form, budget=120))
            except errors.SettingsError as exc:
                outcome = exc.subject
            outcomes[name] = [outcome, *sorted(absent & sys.modules.keys())]
    print(json.dumps(outcomes))


if __name__ == "__main__":
    main()
