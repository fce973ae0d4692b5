"""The tutorial's steps with a smaller table, on any object store."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from tests.support.setups.installation import Installation

ROWS = 250
HOT_ROWS = 190
NEWEST_ROW = datetime(2024, 1, 1, tzinfo=UTC) + timedelta(days=ROWS - 1)
LAKE_BACKUPS = "backup_strategy:\n  lake: {full: every 1h, retention: 30d}\n"
_SUMMARY = "SELECT count(*), sum(id)::bigint, max(path) FROM page_views"


def under(prefix):
    """Return the settings of three locations side by side."""
    return {f"{use}_bucket": f"{prefix}/{use}" for use in ("lake", "files", "backup")}


class Tutorial(Installation):
    """An installation after `tiering init`, with `sections` added to its policy."""

    def __init__(self, settings, directory, sections="", **changes):
        super().__init__(directory)
        directory.mkdir(exist_ok=True)
        changes |= {"hot_mongo_url": None, "warm_mongo_url": None}
        Installation.configured(settings.model_copy(update=changes), directory)
        self.sql(
            """CREATE TABLE page_views (id bigserial PRIMARY KEY, path text NOT NULL, seen_at timestamptz NOT NULL);
               CREATE INDEX ON page_views (seen_at);
               INSERT INTO page_views (path, seen_at)
               SELECT %s || n, timestamptz '2024-01-01 00:00Z' + n * interval '1 day' FROM generate_series(0, %s) n""",
            (directory.name, ROWS - 1),
        )
        self.rows, self.summary = self.table(), list(self.sql(_SUMMARY)[0])
        self.ok("init", "page_views", "--older-than", "6mo")
        (directory / "deployments" / "policies.yaml").write_text((directory / "policies.yaml").read_text() + sections)

    def configure(self, **settings):
        with (self.directory / ".env").open("a") as file:
            file.writelines(f"TIERING_{name.upper()}='{value}'\n" for name, value in settings.items())

    def table(self):
        return self.sql("SELECT * FROM page_views ORDER BY id")

    def refusal(self):
        """Return the error of an `install` that must fail before it changes the database."""
        result = self.tiering("install")
        assert result.code != 0
        assert self.sql("SELECT to_regnamespace('tiering')") == [(None,)]
        return " ".join(result.err.split())

    def remarks(self, topic):
        remarks = self.tiering("doctor", "--json").json["remarks"]
        return [(remark["verdict"], remark["text"]) for remark in remarks if remark["topic"] == topic]

    def tier(self):
        self.ok("install")
        self.ok("run", "to-cold", "--at", NEWEST_ROW)
        assert len(self.table()) == HOT_ROWS
        self.verify()

    def verify(self):
        assert self.ok("query", _SUMMARY, "--json").json["rows"] == [self.summary]
        self.ok("fsck", "--deep", "--at", NEWEST_ROW)

    def leave(self):
        self.ok("untier", "page_views")
        self.ok("sweep", "--at", datetime.now(UTC) + timedelta(days=60))
        self.ok("uninstall", "--yes")
        assert self.table() == self.rows
