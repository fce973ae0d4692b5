"""An installation whose lake is a directory, with a table of orders and a plain copy of it."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from pathlib import Path

from tests.support.setups.installation import NOW, Installation

POLICY = """\
history: {warm_to_cold: 90d, retention: 10y}
sweep: {undo_window: 1d, grace: 1d}
datasets:
  orders: {class: history, table: public.orders, hot: postgresql, warm: postgresql, time_column: at, key: [id],
           unit: 1mo, subject: buyer}
"""
ERASE = ("erase", "--user", "buyer-1", "--reason", "request")
FOLDER = "我的 项目 (it's, new)"


class DirectoryInstallation(Installation):
    """Has no S3 setting. The project is in a folder with an awkward name, and the lake is inside it."""

    @classmethod
    def create(cls, settings, parent: Path, lake: Path | None = None):
        """Create the project and the tables. Nothing is installed."""
        site = cls(parent / FOLDER)
        site.directory.mkdir()
        site.configure(hot_pg_url=settings.hot_pg_url.get_secret_value(), lake=lake or site.directory / "lake")
        site.set_policy()
        site.sql(
            """CREATE TABLE orders (id int PRIMARY KEY, buyer text, note text, at timestamptz NOT NULL);
               CREATE INDEX ON orders (at);
               INSERT INTO orders
               SELECT n, 'buyer-' || n %% 10, md5(n::text), timestamptz '2025-01-01Z' + n * interval '7h'
               FROM generate_series(1, 300) n;
               INSERT INTO orders VALUES (0, 'new', '', %s);
               CREATE TABLE plain AS TABLE orders""",
            (NOW,),
        )
        return site

    @property
    def lake(self) -> Path:
        return Path(self.setting("lake"))

    def configure(self, **values):
        """Set variables in `.env`. A later line overrides an earlier one."""
        with (self.directory / ".env").open("a") as file:
            file.writelines(f'TIERING_{name.upper()}="{value}"\n' for name, value in values.items())

    def reach_s3(self, settings):
        """Set the address and the keys of an S3 server."""
        keys = {name: getattr(settings, name).get_secret_value() for name in ("s3_access_key", "s3_secret_key")}
        self.configure(s3_url=settings.s3_url, **keys)

    def set_policy(self, *replacements):
        text = POLICY
        for old, new in replacements:
            assert old in text, old
            text = text.replace(old, new)
        (self.directory / "policies.yaml").write_text(text)

    def archive(self):
        """Move the old orders to the lake."""
        return self.tiering("run", "to-cold", "--at", NOW)

    def count_hot(self) -> int:
        return self.sql("SELECT count(*) FROM orders")[0][0]

    def assert_complete(self):
        """Compare the rows of all tiers with the plain copy."""
        rows = self.ok("query", "SELECT id, buyer, note FROM orders ORDER BY id", "--json").json["rows"]
        assert list(map(tuple, rows)) == self.sql("SELECT id, buyer, note FROM plain ORDER BY id")


def sweep_later(site):
    """Sweep as if the undo window and the grace period were over."""
    site.set_policy(("undo_window: 1d, grace: 1d", "undo_window: 0h, grace: 0h"))
    return site.tiering("sweep", "--at", max(NOW, datetime.now(UTC)) + timedelta(seconds=1))
