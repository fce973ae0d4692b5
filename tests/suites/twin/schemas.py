"""Compare the definition of an owner's table with that of an empty one, which has the same DDL and is never tiered."""

from __future__ import annotations

import re
import subprocess

from tests.suites.twin.compare import require_same

PLAIN_NAMES = {'"Shop"': '"Plain Shop"', '"The Rest': '"Plain Rest'}

PARTITION_SETTINGS = (
    "ALTER TABLE {0} SET (fillfactor = 70), REPLICA IDENTITY FULL; COMMENT ON TABLE {0} IS 'it''s ours'",
    "ALTER TABLE {0} ENABLE ROW LEVEL SECURITY; CREATE POLICY some_rows ON {0} USING (symbol <> 'ZZ')",
    "ALTER TABLE {0} ADD CONSTRAINT named CHECK (symbol <> ''); CREATE INDEX ON {0} (market)",
    "ALTER TABLE {0} ALTER symbol SET STATISTICS 7; GRANT SELECT ON {0} TO PUBLIC",
)


def to_plain(statements):
    """Return statements on the owner's table as they apply to the plain one."""
    for name, plain_name in PLAIN_NAMES.items():
        statements = statements.replace(name, plain_name)
    return statements


def compare_dumps(world):
    """Only Tiering's triggers may differ. They stay until `tiering uninstall`."""
    options = ["--schema-only", "--encoding=UTF8", '--table=*"Shop".*', '--table=public.*" Rest"']
    dump = subprocess.check_output([world.cluster.bin / "pg_dump", *options, world.site.setting("hot_pg_url")])
    statements = [text.strip() for text in re.sub(r"(?m)^(--|\\).*", "", dump.decode()).split(";\n")]
    our_trigger = re.compile(r'TRIGGER .*"The Rest".* FUNCTION "?tiering"?\.|^COMMENT ON TRIGGER|zz_tiering_', re.S)
    ours = [to_plain(text) for text in statements if to_plain(text) != text and not our_trigger.search(text)]
    plain = [text for text in statements if '"Plain ' in text]
    assert plain
    require_same("the schema dump differs", sorted(set(ours) - set(plain)), sorted(set(plain) - set(ours)))
