"""Draw a schema with triggers and cycles, a mistake in it, and what the application does afterwards."""

from dataclasses import dataclass, field

from tests.support.setups.plain_schemas import trigger
from tiering.policy.inventory import SKIP_TRIGGER

KINDS = ("parents", "children", "column", "reused key", "truncate", "amounts")
TABLES = """
    CREATE TABLE plans (id int PRIMARY KEY);
    CREATE TABLE accounts (id serial PRIMARY KEY, name text, balance int DEFAULT 0, plan_id int REFERENCES plans,
                           owner_id int, created_at timestamptz, updated_at timestamptz);
    CREATE TABLE users (id int PRIMARY KEY, account_id int NOT NULL REFERENCES accounts ON DELETE CASCADE, boss_id int);
    CREATE TABLE tokens (id int PRIMARY KEY, user_id int REFERENCES users ON DELETE CASCADE);
    CREATE TABLE entries (id int PRIMARY KEY, account_id int REFERENCES accounts ON DELETE CASCADE, amount int);
    CREATE TABLE settings (account_id int REFERENCES accounts ON DELETE CASCADE, is_on bool,
                           id int DEFAULT random() * 1e9, PRIMARY KEY ({settings_key}));
    CREATE TABLE audit (action text);"""
ROWS = """
    SELECT setseed(0);
    INSERT INTO plans SELECT generate_series(1, 6);
    INSERT INTO accounts (name, plan_id, owner_id, created_at)
    SELECT n, n, n, {created_at} FROM generate_series(1, 6) n;
    INSERT INTO users SELECT n, 1 + (n - 1) % 6, 1 + (n + 5) % 12 FROM generate_series(1, 12) n;
    INSERT INTO tokens SELECT n, 1 + n % 12 FROM generate_series(1, {token_count}) n;
    INSERT INTO entries SELECT n, 1 + n % 6, n FROM generate_series(1, 24) n;
    UPDATE settings SET is_on = true;"""
SUM = """UPDATE accounts SET balance = balance + coalesce(new.amount, 0) - coalesce(old.amount, 0)
         WHERE id IN (new.account_id, old.account_id)"""
NEWCOMER = (
    "SELECT setseed(0.5); INSERT INTO accounts (id, name, created_at) VALUES ({}, 'new', '2026-02-02 00:00:00.7Z')"
)


@dataclass
class Mistake:
    """`statement` runs only in production, and `later` in the twin too. `request` has the parameters of the flow."""

    statement: str
    table: str
    later: list[str] = field(default_factory=list)
    request: dict = field(default_factory=dict)


def draw_schema(dice):
    audited = dice.choice(["accounts", "entries", "tokens"])
    token_count = dice.choice([12, 12, 3120])  # two accounts then have more than a batch
    triggers = [
        trigger("counter", "AFTER INSERT OR UPDATE OR DELETE", "entries", SUM, dice.choice(["", SKIP_TRIGGER])),
        trigger("log", "AFTER INSERT OR UPDATE OR DELETE", audited, "INSERT INTO audit VALUES (tg_op)"),
        trigger("defaults", "AFTER INSERT", "accounts", "INSERT INTO settings VALUES (new.id, false)"),
        trigger(
            "stamp", dice.choice(["BEFORE UPDATE", "BEFORE INSERT OR UPDATE"]), "accounts", "new.updated_at = now()"
        ),
    ]
    timing = dice.choice(["", "DEFERRABLE INITIALLY DEFERRED"])
    cycles = [
        f"ALTER TABLE accounts ADD FOREIGN KEY (owner_id) REFERENCES users {timing};",
        f"ALTER TABLE users ADD FOREIGN KEY (boss_id) REFERENCES users {timing};",
    ]
    return "".join(
        [
            TABLES.format(settings_key=dice.choice(["id", "account_id"])),
            *dice.sample(triggers, dice.randint(0, 4)),
            ROWS.format(created_at=dice.choice(["NULL", "'2026-01-01 00:00:00.5Z'"]), token_count=token_count),
            *dice.sample(cycles, dice.randint(0, 2)),
        ]
    )


def draw_mistake(dice, kind):
    first, second, closed, busy = dice.sample(range(1, 7), 4)
    chosen = f"id IN ({first}, {second})"
    work = [
        f"DELETE FROM accounts WHERE id = {closed}",
        f"DELETE FROM tokens WHERE user_id = {busy}",
        f"INSERT INTO entries VALUES (99, {first if kind == 'children' else busy}, 1000)",
        NEWCOMER.format("DEFAULT"),
    ]
    later = dice.sample(work, dice.randint(2, 4))
    if kind == "children":
        return Mistake(f"DELETE FROM entries WHERE account_{chosen}", "entries", later, {"where": f"account_{chosen}"})
    if kind == "column":
        return Mistake("UPDATE accounts SET name = ''", "accounts", later, {"replace": True, "columns": ["name"]})
    if kind == "amounts":
        return Mistake("UPDATE entries SET amount = 0", "entries", later, {"replace": True, "columns": ["amount"]})
    if kind == "truncate":
        return Mistake(f"TRUNCATE accounts RESTART IDENTITY CASCADE; {dice.choice(['', work[-1]])}", "accounts")
    statement = f"DELETE FROM accounts WHERE {chosen}; DELETE FROM plans WHERE {dice.choice([chosen, 'false'])}"
    if kind == "reused key":
        statement += f"; {NEWCOMER.format(first).replace('0.5', '0.6')}"
    return Mistake(statement, "accounts", later, {"where": chosen})
