"""Follow a printed hint, in an application whose table has a plain twin."""

from __future__ import annotations

import re
import shlex

from tests.suites.hints.commands import find_commands
from tests.suites.hints.texts import Text
from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.shop import OrdersInstallation

TABLE = """
CREATE TABLE t (id int NOT NULL, at timestamptz NOT NULL, v int, owner text, {key}) {partitions};
CREATE INDEX ON t (at);
INSERT INTO t
SELECT n, ('{{2025-01-01Z,2026-01-01Z,2026-06-01Z}}'::timestamptz[])[1 + n / 10] + n * interval '1h', n, 'u' || n % 3
FROM generate_series(0, 29) n;
"""
"""The ids 0 to 9 become cold, 10 to 19 become warm, and 20 to 29 stay hot."""
PARTITIONS = """PARTITION BY RANGE (at);
CREATE TABLE t1 PARTITION OF t FOR VALUES FROM ('2025-01-01Z') TO ('2025-02-01Z');
CREATE TABLE t2 PARTITION OF t FOR VALUES FROM ('2026-01-01Z') TO ('2026-02-01Z');
CREATE TABLE t3 PARTITION OF t FOR VALUES FROM ('2026-06-01Z') TO ('2026-07-01Z');
CREATE TABLE t4 PARTITION OF t DEFAULT"""
CHILD = """
CREATE TABLE child (id int PRIMARY KEY, t_id int REFERENCES t ON DELETE CASCADE, note text);
CREATE INDEX ON child (t_id);
INSERT INTO child SELECT 100 + id, id, 'note ' || id FROM t;
"""
CHILD_ENTRY = "  child: {parent: t, table: Shop.child, key: [id]}\n"


def printed_commands(message, **values):
    """Return the words after `tiering` of each command in a message, with these placeholders filled in."""
    commands = []
    for command in find_commands(Text("output", 1, "", "message", message)):
        words = shlex.split(command.line)[1:]
        for placeholder, value in values.items():
            words = [word.replace(placeholder, str(value)) for word in words]
        if words not in commands:
            commands.append(words)
    return commands


def printed_command(message, *wanted, **values):
    """Return the one command of a message that has all the `wanted` words."""
    matches = [words for words in printed_commands(message, **values) if set(wanted) <= set(words)]
    assert len(matches) == 1, f"{len(matches)} commands have {wanted} in: {message}"
    return matches[0]


def printed_options(message, option):
    """Return the words of the one phrase in backticks that begins with an option, such as `--fire counter`."""
    phrases = set(re.findall(rf"`({option}(?: [^`]*)?)`", message))
    assert len(phrases) == 1, f"{len(phrases)} phrases begin with {option} in: {message}"
    return shlex.split(phrases.pop())


def follow(site, message, *wanted, **values):
    """Run the one command of a message that has all the `wanted` words. It must succeed."""
    return site.ok(*printed_command(message, *wanted, **values))


def refusal_of(site, *words):
    """Run a command that must fail, and return what it says."""
    result = site.tiering(*words)
    assert result.code != 0, result
    return result.err


def remedies_of(site, topic):
    """Return the remedies that `doctor` prints for a topic."""
    remarks = site.tiering("doctor", "--json").json["remarks"]
    return "\n".join(remark["remedy"] for remark in remarks if remark["topic"] == topic)


class TwinTable(OrdersInstallation):
    policy = """
shop: {hot_to_warm: 3mo, warm_to_cold: 6mo, retention: 10y}
sweep: {undo_window: 1d, grace: 1d}
datasets:
  t: {class: shop, table: Shop.t, time_column: at, key: [id], unit: 1mo}
"""

    @classmethod
    def create(cls, settings, directory, *replacements, key="PRIMARY KEY (id)", partitions="", change=""):
        """Create the table and its twin, apply an SQL `change` to both, and install with replacements in the policy."""
        site = cls.configured(without_mongo(settings), directory)
        site.sql('CREATE SCHEMA "Shop"; CREATE SCHEMA twin')
        site.both(TABLE.format(key=key, partitions=partitions) + change)
        for old, new in replacements:
            assert old in site.policy, old
            site.policy = site.policy.replace(old, new)
        site.set_policy()
        site.ok("install")
        return site

    def tier(self):
        self.move("t", "hot-to-warm", "warm-to-cold")
        assert self.count("t") == 10
        return self

    def assert_returns(self, *tables):
        """Compare the answers with the twin, bring the rows back, and compare the tables themselves."""
        self.assert_same_answer("t", *tables)
        self.ok("untier", "t")
        self.assert_all_in_place("t", *tables)
