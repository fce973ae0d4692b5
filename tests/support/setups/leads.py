"""An application with one collection, `leads`, and its twin, which is never tiered."""

from contextlib import contextmanager
from datetime import timedelta

from bson.codec_options import CodecOptions
from bson.raw_bson import RawBSONDocument

from tests.support.setups.installation import NOW, Installation, days_ago

POLICY = """
crm: {hot_to_warm: 3mo, warm_to_cold: 1y, retention: 10y}
sweep: {undo_window: 1d, grace: 1d}
datasets:
  leads: {class: crm, collection: leads, time_column: at, key: [_id], unit: 1mo}
"""
TIMES = [days_ago(days) + timedelta(seconds=n) for days in (600, 200, 1) for n in range(10)]
"""Ten are due for the lake, and ten for the warm tier."""


class LeadsApplication(Installation):
    @classmethod
    @contextmanager
    def open(cls, settings, directory):
        """Configure the application, with its connection as `database`. Nothing is installed."""
        site = cls.configured(settings, directory)
        with site.mongo() as site.database:
            yield site

    def set_policy(self, *replacements):
        text = POLICY
        for old, new in replacements:
            assert old in text, old
            text = text.replace(old, new)
        (self.directory / "deployments").mkdir(exist_ok=True)
        (self.directory / "deployments" / "policies.yaml").write_text(text)

    def both(self, operation):
        return operation(self.database.leads), operation(self.database.twin)

    def fill(self, fields=lambda n, at: {"at": at}):
        self.both(lambda leads: leads.insert_many({"_id": n, **fields(n, at)} for n, at in enumerate(TIMES)))

    def tier(self):
        self.ok("install")
        self.move("leads", "hot-to-warm", "warm-to-cold")

    def raw(self, name):
        collection = self.database.get_collection(name, CodecOptions(RawBSONDocument))
        return sorted(document.raw for document in collection.find())

    def inspect(self, *words):
        """Return the sources that `tiering init` reports, by name. The draft is `draft.yaml`."""
        ran = self.tiering("init", "--min-mb", 0, "--out", "draft.yaml", "--force", "--json", "--at", NOW, *words)
        assert ran.code in (0, 3), ran
        return {source["name"]: source for source in ran.json["sources"]}

    def assert_refused_alike(self, source, text):
        """Assert that `install`, `doctor` and `init` refuse a table or collection with the same words."""
        install = self.tiering("install")
        assert (install.code != 0, text in " ".join(install.err.split())) == (True, True), install
        doctor = self.tiering("doctor", "--json")
        assert (doctor.code, text in doctor.out) == (3, True), doctor
        findings = self.inspect(source)[source]["findings"]
        assert any(finding["is_blocking"] and text in finding["text"] for finding in findings), findings
