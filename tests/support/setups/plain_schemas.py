"""Many small applications in one database, each beside its twin, so that they share a backup and a side copy."""

import tempfile
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.mistakes import BackedUpShop
from tests.support.wait import wait_until


class PlainInstallation(BackedUpShop):
    policy = """shop: {hot_to_warm: 3mo, retention: 10y}
datasets:
  visits: {class: shop, table: public.visits, time_column: at, key: [id], unit: 1mo, subject: person}
backup_strategy:
  postgresql: {method: logical, full: every 1h, retention: 7d}
"""

    def list_scratch(self):
        return sorted(Path(self.setting("scratch_dir")).iterdir())


def trigger(name, when, table, body, clause=""):
    """Return the SQL of a row trigger with its function."""
    return f"""CREATE FUNCTION {name}() RETURNS trigger LANGUAGE plpgsql SET search_path FROM CURRENT
               AS $$ BEGIN {body}; RETURN new; END $$;
               CREATE TRIGGER {name} {when} ON {table} FOR EACH ROW {clause} EXECUTE FUNCTION {name}();"""


@dataclass
class Application:
    """A schema, and its twin, which never sees the mistake."""

    site: PlainInstallation
    schema: str
    backed_up_at: datetime | None = None

    def own(self, statement):
        return self.site.sql(f"SET search_path = {self.schema}; {statement}")

    def twin(self, statement):
        return self.site.sql(f"SET search_path = {self.schema}_twin; {statement}")

    def both(self, statement):
        self.own(statement)
        self.twin(statement)

    def read(self, suffix="", ignored=()):
        """Return all rows by table, without the ignored tables and columns."""
        listing = "SELECT tablename FROM pg_tables WHERE schemaname = %s AND tablename <> ALL(%s)"
        selects = [
            f"SELECT '{table}', (to_jsonb(t) - %(ignored)s::text[])::text FROM {self.schema}{suffix}.{table} t"
            for (table,) in self.site.sql(listing, (self.schema, list(ignored)))
        ]
        return sorted(self.site.sql(" UNION ALL ".join(selects), {"ignored": list(ignored)}))

    def assert_equals_twin(self, *ignored):
        assert self.read("", ignored) == self.read("_twin", ignored)

    def repair(self, table, *options):
        words = ["--to", self.backed_up_at, "--yes", "--json", *options]
        return self.site.tiering("repair", f"{self.schema}.{table}", *words)

    def refuse(self, table, *options):
        """Run a repair that has to write nothing, and to fail."""
        before = self.read()
        ran = self.repair(table, *options)
        assert self.read() == before
        assert ran.code == 1, ran.err
        return ran


@contextmanager
def open_applications(settings, directory, scripts):
    """Yield an application for each script, by its name. All are in one backup, whose side copy is kept."""
    with tempfile.TemporaryDirectory() as scratch:
        Path(scratch).chmod(0o755)  # root runs its servers as another user
        site = PlainInstallation.configured(
            without_mongo(settings).model_copy(update={"scratch_dir": scratch}), directory
        )
        site.sql(
            """CREATE TABLE visits (id int PRIMARY KEY, person text, at timestamptz NOT NULL);
               CREATE INDEX ON visits (at)"""
        )
        site.ok("install")
        for name, script in scripts.items():
            site.sql(f"CREATE SCHEMA {name}; CREATE SCHEMA {name}_twin")
            Application(site, name).both(script)
        at = site.back_up()
        keep = ["repair", "visits", "--to", at, "--dry-run", "--keep-hours"]
        site.tiering(*keep, 1)  # only to save time; one test asserts that it works
        try:
            yield {name: Application(site, name, at) for name in scripts}
        finally:
            if site.list_scratch():
                site.ok(*keep, 0)
                wait_until(lambda: not site.list_scratch(), "the side copy is removed")
