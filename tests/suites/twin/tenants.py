"""Datasets with a retention by tenant. Their twins are plain tables, from which one DELETE takes what is due."""

from __future__ import annotations

import json
from datetime import UTC, datetime, timedelta
from itertools import count

from bson import ObjectId

from tests.suites.history.flow_calls import MOVE_FLOWS, call_flow
from tests.support.setups.installation import Installation

DAY_0 = datetime(2024, 1, 1, tzinfo=UTC)
YOUNG_DAY = 400
TENANTS = (1, 2, 3, 4, None)
POLICY = """
saas: {hot_to_warm: 1d, compression: 1d, warm_to_cold: 1d, retention: 10y}
sweep: {undo_window: 1d, grace: 1d}
datasets: """
LOOKUP = {"table": "public.accounts", "key": "id", "value": "plan"}
KEEP = {"free": "10d", "pro": "20d"}
IS_DUE = """(at AT TIME ZONE 'UTC')::date + 1 + (
    SELECT max(CASE plan WHEN 'free' THEN 10 WHEN 'pro' THEN 20 ELSE 9999 END)
    FROM public.accounts a WHERE a.id = tenant
) <= %s AND (at AT TIME ZONE 'UTC')::date <> ALL (%s::date[])"""


def time_of(day):
    return DAY_0 + timedelta(days=day)


class TenantTable(Installation):
    """Tenant 1 starts with the plan `free`, and 2 with `pro`. With `prefect`, the flow runs the expiry."""

    tables = {"orders": "(id int PRIMARY KEY, tenant int, at timestamptz NOT NULL, body json)"}
    entry = {"table": "public.orders", "key": ["id"]}
    children = {}
    rule = {"lookup": LOOKUP, "keep": KEEP}
    prefect = None

    @classmethod
    def create(cls, settings, directory):
        site = cls.configured(settings, directory)
        site.install()
        return site

    def install(self):
        self.ids = count(1)
        self.held_days = set()
        self.sql("CREATE SCHEMA twin; CREATE TABLE accounts (id int, plan text); CREATE INDEX ON accounts (id)")
        for name, body in self.tables.items():
            self.sql(f"CREATE TABLE {name} {body}")
            self.twin(f"CREATE TABLE {name} {body.replace('RESTRICT', 'CASCADE').partition('PARTITION')[0]}")
        self.sql("CREATE INDEX ON orders (at)")
        self.set_plans(1, "free")
        self.set_plans(2, "pro")
        self.ok("install")
        self.write(YOUNG_DAY, [4])

    def policy_text(self):
        entry = {"class": "saas", "time_column": "at", "unit": "1d", **self.entry}
        entry["tenant_retention"] = {"column": "tenant", **self.rule}
        return POLICY + json.dumps({"orders": entry, **self.children})

    def set_policy(self, *replacements):
        text = self.policy_text()
        for old, new in replacements:
            text = text.replace(old, new)
        (self.directory / "deployments").mkdir(exist_ok=True)
        (self.directory / "deployments" / "policies.yaml").write_text(text)

    def twin(self, statement, values=None):
        return self.sql(f"SET search_path = twin; {statement}", values)

    def both(self, statement, values=None):
        self.sql(statement, values)
        self.twin(statement, values)

    def set_plans(self, tenant, *plans):
        statement = "DELETE FROM accounts WHERE id = %s; INSERT INTO accounts SELECT %s, unnest(%s::text[])"
        self.sql(statement, (tenant, tenant, list(plans)))

    def write(self, day, tenants=TENANTS):
        self.insert([(next(self.ids), tenant, time_of(day + 0.5), "{}") for tenant in tenants])

    def insert(self, rows):
        self.both(f"INSERT INTO orders VALUES {', '.join(['%s'] * len(rows))}", rows)

    def move_until(self, day, *transitions):
        self.move("orders", *transitions, at=time_of(day + 2))

    def toggle_hold(self, day):
        self.ok("hold", "lift" if day in self.held_days else "place", f"orders/{time_of(day):%F}", "--reason", "a case")
        self.held_days ^= {day}

    def run_expiry(self, day):
        if self.prefect:
            return call_flow(self.prefect, self, MOVE_FLOWS["expire"], dataset="orders", at=time_of(day))
        return self.tiering("run", "expire", "--at", time_of(day), "--json")

    def expire(self, day, *, is_undone=False):
        """Expire both, compare them, and return the product's report."""
        ran = self.run_expiry(day)
        assert ran.code == 0, ran.err
        (expiry,) = ran.json["tenant_expiries"]
        if not is_undone:
            self.expire_twin(day)
        elif expiry["number"]:
            assert "deletes these rows again" in self.ok("undo", "--delete", expiry["number"]).err
        self.compare()
        return expiry

    def expire_twin(self, day):
        held_dates = [time_of(held).date() for held in self.held_days]
        self.twin(f"DELETE FROM orders WHERE {IS_DUE}", (time_of(day).date(), held_dates))

    def interrupt_expiry(self, day, step_count):
        """Run an expiry of which only the first audited steps can commit."""
        self.sql(
            f"""CREATE SEQUENCE steps; CREATE FUNCTION stop() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                    IF nextval('public.steps') > {step_count} THEN RAISE 'interrupted'; END IF; RETURN new; END $$;
                CREATE TRIGGER stop BEFORE INSERT ON tiering.audit FOR EACH ROW EXECUTE FUNCTION stop()""",
            database="warm",
        )
        ran = self.tiering("run", "expire", "--at", time_of(day))
        self.sql("DROP FUNCTION stop CASCADE; DROP SEQUENCE steps", database="warm")
        return ran

    def compare(self):
        for name in self.tables:
            select = f"SELECT id FROM {name} ORDER BY id"
            engine = "duckdb" if "collection" in self.entry else "auto"  # a table has the collection's name
            rows = self.ok("query", select, "--engine", engine, "--json").json["rows"]
            assert list(map(tuple, rows)) == self.twin(select), name

    def compare_hot(self):
        for name in self.tables:
            select = f"SELECT t::text FROM {name} t ORDER BY 1"
            assert self.sql(select) == self.twin(select), name


class TenantFamily(TenantTable):
    tables = TenantTable.tables | {
        "items": "(id int PRIMARY KEY, order_id int REFERENCES orders ON DELETE CASCADE)",
        "notes": "(id int PRIMARY KEY, item_id int REFERENCES items ON DELETE RESTRICT)",
    }
    children = {
        "items": {"parent": "orders", "table": "public.items", "key": ["id"]},
        "notes": {"parent": "items", "table": "public.notes", "key": ["id"]},
    }

    def insert(self, rows):
        super().insert(rows)
        self.both(
            """WITH added AS (INSERT INTO items SELECT 10 * id + n, id FROM unnest(%s) id, generate_series(0, 1) n
                              RETURNING id)
               INSERT INTO notes SELECT -id, id FROM added WHERE mod(id, 3) > 0""",
            ([row[0] for row in rows],),
        )


class KeylessChild(TenantTable):
    tables = TenantTable.tables | {"items": "(id int, order_id int REFERENCES orders ON DELETE RESTRICT)"}
    children = {"items": {"parent": "orders", "table": "public.items", "append_only": True}}

    def insert(self, rows):
        super().insert(rows)
        self.both("INSERT INTO items SELECT id, id FROM unnest(%s) id", ([row[0] for row in rows] * 2,))


class KeylessPartitions(TenantTable):
    """Equal rows are written twice, and again after they have moved."""

    tables = {"orders": "(id int, tenant int, at timestamptz NOT NULL, body json) PARTITION BY RANGE (at)"}
    entry = {"table": "public.orders", "append_only": True}

    def insert(self, rows):
        super().insert([(10 * at.day + (tenant or 0), tenant, at, body) for _, tenant, at, body in rows * 2])


class TenantCollection(TenantTable):
    """Its tenants are ObjectIds, and its lookup is a collection."""

    entry = {
        "collection": "orders",
        "late": "accept",
        "key": ["_id"],
        "fields": {"id": "long", "tenant": "text"},
        "overrides": {"compression": "never"},
    }
    rule = {"lookup": {"collection": "accounts", "key": "id", "value": "plan"}, "keep": KEEP}

    def set_plans(self, tenant, *plans):
        super().set_plans(tenant, *plans)
        with self.mongo() as database:
            database.orders.create_index("id")  # which creates the collection
            database.accounts.delete_many({"id": _object_id(tenant)})
            for plan in plans:
                database.accounts.insert_one({"id": _object_id(tenant), "plan": plan})

    def insert(self, rows):
        super().insert(rows)
        with self.mongo() as database:
            database.orders.insert_many({"id": n, "tenant": _object_id(tenant), "at": at} for n, tenant, at, _ in rows)

    def compare_hot(self):
        with self.mongo() as database:
            ids = sorted((document["id"],) for document in database.orders.find())
        assert ids == self.twin("SELECT id FROM orders ORDER BY id")


def _object_id(tenant):
    return tenant and ObjectId(f"{tenant:024x}")
