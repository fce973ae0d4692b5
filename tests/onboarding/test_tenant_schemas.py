"""A schema per tenant: the names that `tiering init` drafts, and `--add-to`."""

import re

import pytest
import yaml

from tests.support.difficult import TEXTS
from tests.support.setups.installation import NOW, Installation
from tiering import errors
from tiering.context import reuse_stores
from tiering.onboarding.existing_policy import ExistingPolicy
from tiering.onboarding.plan.candidates import TieringCandidate
from tiering.onboarding.plan.names import name_datasets

POLICY = "deployments/policies.yaml"
CLASS = "logs: {warm_to_cold: 1y, retention: 9y}\n"
OLD = "old: {class: logs, table: a.t, time_column: at, key: [id], unit: 1mo}"
NEW = "b_t: {class: logs, table: b.t, time_column: at, append_only: true, unit: 1mo}"


@pytest.fixture
def site(fresh_settings, tmp_path):
    return Installation.configured(fresh_settings, tmp_path)


def create_tenant(site, schema):
    site.sql(
        f"""CREATE SCHEMA "{schema}"; SET LOCAL search_path = "{schema}";
            CREATE TABLE orders (id int PRIMARY KEY, tenant text, created_at timestamptz NOT NULL);
            CREATE TABLE items (id int PRIMARY KEY, order_id int NOT NULL REFERENCES orders ON DELETE CASCADE);
            INSERT INTO orders VALUES (1, '{schema}', '2024-01-10Z'), (2, '{schema}', %s);
            INSERT INTO items VALUES (1, 1), (2, 2)""",
        (NOW,),
    )


def names_of(*tables):
    return list(name_datasets(("table", table) for table in tables).values())


def add_table(policy):
    return policy.add([TieringCandidate("table", "b.t", 0, 0, dataset="b_t", entry=yaml.safe_load(NEW)["b_t"])])


def test_a_name_does_not_depend_on_other_schemas():
    assert names_of("public.PageViews", "t10.orders", "b2b.Orders") == ["page_views", "t10_orders", "b2b_orders"]
    schemas = {"public", "acme", "Acme", "a-1", "a_1", "7", "甲", "乙", "x" * 62, "x" * 63, *TEXTS.values()} - {""}
    tables = [f"{schema}.{table}" for schema in schemas for table in ("orders", "订单", "y" * 62, "y" * 63)]
    names = names_of(*tables)
    assert names == [names_of(table)[0] for table in tables]
    assert len(set(names)) == len(tables)
    assert all(re.fullmatch("[a-z][a-z0-9_]{0,39}", name) for name in names)


def test_an_ambiguous_name_goes_to_no_tenant():
    first, second, public = names_of("a.b_c", "a_b.c", "public.a_b_c")
    assert (public, len({first, second, public})) == ("a_b_c", 3)
    assert names_of("a_b.c", "a.b_c") == [second, first]


@pytest.mark.parametrize(("mark", "newline"), [("", "\n"), ("\ufeff", "\r\n")])
@pytest.mark.parametrize(
    ("head", "inserted", "tail"),
    [
        (f"datasets:  # 订单\n    {OLD}\n    # blocked\n", f"    {NEW}\n", f"\n# Ages\n{CLASS}"),
        (f"{CLASS}datasets:\n  {OLD}", f"\n  {NEW}\n", ""),
        ("datasets:\n", f"  {NEW}\n", CLASS),
        (f"---\n{CLASS}'datasets': &all\n {OLD}\n", f" {NEW}\n", "...\n"),
    ],
)
def test_the_rest_of_the_file_stays(tmp_path, mark, newline, head, inserted, tail):
    file = tmp_path / "policies.yaml"
    file.write_text(mark + head + tail, encoding="utf-8", newline=newline)
    file.chmod(0o664)
    (tmp_path / "link").symlink_to(file)
    add_table(ExistingPolicy(tmp_path / "link", None))
    assert file.read_bytes().decode() == (mark + head + inserted + tail).replace("\n", newline)
    assert file.stat().st_mode & 0o777 == 0o664


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (f"{CLASS}datasets: {{{OLD}}}\n", "block style"),
        (f"{CLASS}datasets: {{}}\n", "block style"),
        (f"{{{CLASS.strip()}, datasets: {{{OLD}}}}}", "block style"),
        (CLASS, "block style"),
        (f"{CLASS}other_{CLASS}datasets:\n", "--class: logs, other_logs"),
        (f"{CLASS}datasets:\nschedules: {{swep/all: '0 1 * * *'}}\n", "add datasets.*swep"),
    ],
)
def test_a_refusal_leaves_the_file_alone(tmp_path, text, cause):
    file = tmp_path / "policies.yaml"
    file.write_text(text)
    with pytest.raises(errors.TieringError, match=cause):
        add_table(ExistingPolicy(file, None))
    assert file.read_text() == text


def test_an_edit_during_the_inspection_is_kept(tmp_path):
    file = tmp_path / "policies.yaml"
    file.write_text(f"{CLASS}datasets:\n")
    policy = ExistingPolicy(file, "logs")
    file.write_text(f"{CLASS}datasets:\n  {OLD}\n")
    with pytest.raises(errors.CommitConflict):
        add_table(policy)
    assert OLD in file.read_text()


@reuse_stores()
@pytest.mark.slow
def test_a_new_tenant_is_added_and_moves(site):
    file = site.directory / POLICY
    create_tenant(site, "acme")
    site.ok("init", "orders", "--out", POLICY, "--force")
    assert list(yaml.safe_load(file.read_text())["datasets"]) == ["acme_orders", "acme_items"]
    edited = file.read_text().replace("acme_orders", "orders_2").replace("unit: 1mo", "unit: 1mo\n    subject: tenant")
    file.write_text(edited)
    site.ok("install", "--at", NOW)

    schema = "Tenant-0f8fad5b-d9cb-469f-a165-70867728950e"
    create_tenant(site, schema)
    ran = site.ok("init", "orders", "items", "--add-to", POLICY, "--json")
    orders, items = ran.json["added"]
    assert "differs from orders_2 in subject" in ran.out
    extended = file.read_text()
    assert extended.startswith(edited)
    site.ok("install", "--at", NOW)
    site.move(orders, "warm-to-cold")
    assert site.sql(f'SELECT id FROM "{schema}".orders UNION ALL SELECT id FROM "{schema}".items') == [(2,), (2,)]
    assert (site.count(orders, f"tenant = '{schema}'"), site.count(items)) == (2, 2)
    assert site.ok("init", "orders", "--add-to", POLICY, "--json").json["sources"] == []
    assert file.read_text() == extended


def test_existing_datasets_keep_their_names_and_families(site):
    file = site.directory / POLICY
    for schema in "abc":
        create_tenant(site, schema)
    site.sql("ALTER TABLE b.items ADD created_at timestamptz")
    rest = "class: logs, time_column: created_at, key: [id], unit: 1mo"
    file.write_text(f"{CLASS}datasets:\n  c_orders: {{table: a.orders, {rest}}}\n  lines: {{table: b.items, {rest}}}\n")
    for words in ("", "orders --force", "orders --class nothing"):
        assert site.tiering("init", "--add-to", POLICY, *words.split()).code == 2, words
    ran = site.tiering("init", "orders", "items", "--add-to", POLICY, "--json")
    assert ran.code == 3
    assert re.fullmatch("c_orders_[0-9a-f]{8} c_items", " ".join(ran.json["added"]))
    assert "a_items: {parent: c_orders, table: a.items, key: [id]}" in ran.out
    assert "already the dataset lines" in ran.out
    assert "Not added" in site.tiering("init", "items", "--add-to", POLICY).err
