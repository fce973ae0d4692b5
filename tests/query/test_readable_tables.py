"""A table that moves can be read with `auto`, whatever its names and types. Any other table is refused."""

import shutil
from pathlib import Path

import pytest
from pydantic import SecretStr

from tests.query.readable_tables import Table, connect, open_site, quote, write_policy
from tests.support.servers.older_postgres import older_postgres
from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import NOW, Installation, days_ago
from tiering.model.choices import QueryEngine

pytestmark = pytest.mark.slow

BOTH = (QueryEngine.AUTO, QueryEngine.POSTGRES)
SETUP = """
CREATE EXTENSION hstore; CREATE EXTENSION ltree; CREATE EXTENSION citext; CREATE EXTENSION vector; CREATE EXTENSION isn;
CREATE TYPE mood AS ENUM ('sad', 'so so', 'happy');
CREATE TYPE "odd %s {type}" AS ENUM ('b', 'a');
CREATE TYPE pair AS (x int, y text);
CREATE TYPE floatrange AS RANGE (subtype = float8);
CREATE DOMAIN positive AS int CHECK (VALUE > 0);
CREATE DOMAIN email AS text CHECK (VALUE LIKE '%@%');
CREATE DOMAIN moment AS timestamptz;
CREATE DOMAIN tags AS text[];
"""
# For each type: two values, and an expression in which `@v` is the column.
TYPES = {
    "boolean": ("t", "f", "NOT @v"),
    "smallint": ("-32768", "7", "@v / 2"),
    "bigint": ("9223372036854775807", "-1", "@v % 10"),
    "numeric": ("1.50", "NaN", "@v * 2"),
    "numeric(9,2)": ("NaN", "-0.01", "@v / 3"),
    "numeric(60,20)": ("1e39", "0.1", "round(@v, 1)"),
    "numeric(8,-2)": ("12345", "0", "@v + 1"),
    "real": ("0.1", "-Infinity", "@v * 2"),
    "double precision": ("-0", "NaN", "@v + 1"),
    "money": ("12.34", "-0.01", "@v * 2"),
    "text": ("tab\tline\n\\N 🦀", "", "length(@v)"),
    "varchar(5)": ("ab ", "É", "upper(@v)"),
    "char(4)": ("ab", "", "@v || '|'"),
    "bpchar": ("ab ", "ab", "length(@v)"),
    '"char"': ("a", "\\377", "@v::int"),
    "name": ("b", "A", "@v LIKE 'b%'"),
    "bytea": ("\\x00ff", "", "length(@v)"),
    "date": ("infinity", "0044-03-15 BC", "@v > '2020-01-01'"),
    "timestamp": ("294276-12-31 23:59:59", "2020-02-29 01:02:03.5", "extract(year FROM @v)"),
    "timestamptz(3)": ("-infinity", "2020-02-29 01:02:03.5+08", "@v::date"),
    "time": ("24:00", "01:02:03.000004", "@v + interval '1 hour'"),
    "timetz": ("12:00+05:30", "00:00-15:59", "@v AT TIME ZONE 'UTC'"),
    "interval": ("1 mon -1 day 00:00:00.000001", "24 hours", "justify_hours(@v)"),
    "interval year to month": ("1-2", "0", "@v * 2"),
    "uuid": ("a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11", "00000000-0000-0000-0000-000000000000", "@v::text"),
    "json": ('{"b": 1,  "b": 19.90}', "null", "@v ->> 'b'"),
    "jsonb": ('{"/p": 19.90}', "[1e400]", """@v @> '{"/p": 19.9}'"""),
    "jsonpath": ("$.a ? (@ > 1)", "strict $[*]", """'{"a": 2}'::jsonb @? @v"""),
    "bit(3)": ("101", "000", "~ @v"),
    "varbit": ("1", "", "@v || B'01'"),
    "inet": ("10.0.0.1/8", "::1", "@v << '10.0.0.0/7'"),
    "cidr": ("10.0.0.0/8", "::/0", "masklen(@v)"),
    "macaddr": ("08:00:2b:01:02:03", "ff:ff:ff:ff:ff:ff", "trunc(@v)"),
    "macaddr8": ("08:00:2b:01:02:03:04:05", "08:00:2b:01:02:03", "~ @v"),
    "point": ("(0.1,NaN)", "(1e-300,2)", "@v[0]"),
    "line": ("{1,2,3}", "{0,1,0.1}", "?- @v"),
    "lseg": ("[(0,0),(1,1)]", "[(0.1,0),(1,1)]", "@-@ @v"),
    "box": ("(1,1),(0,0)", "(2,0.5),(0,0)", "area(@v)"),
    "path": ("[(0,0),(1,1)]", "((0,0),(1,1),(1,0))", "isclosed(@v)"),
    "polygon": ("((0,0),(1,1),(1,0))", "((0,0))", "# @v"),
    "circle": ("<(0,0),1>", "<(1,1),0.1>", "radius(@v)"),
    "tsvector": ("cat dog", "'it''s':1A", "length(@v)"),
    "tsquery": ("cat & !dog", "a <-> b:*", "'cat'::tsvector @@ @v"),
    "oid": ("4294967295", "0", "@v::bigint"),
    "tid": ("(0,1)", "(4294967295,65535)", "@v::text"),
    "xid": ("4294967295", "3", "@v::text"),
    "xid8": ("18446744073709551615", "3", "@v::text"),
    "cid": ("1", "0", "@v::text"),
    "pg_lsn": ("16/B374D848", "0/0", "@v - '0/0'::pg_lsn"),
    "pg_snapshot": ("10:20:10,14", "3:3:", "pg_snapshot_xmax(@v)"),
    "txid_snapshot": ("10:20:10,14", "3:3:", "txid_snapshot_xmax(@v)"),
    "int2vector": ("1 2", "", "@v[0]"),
    "oidvector": ("1 2", "", "@v[0]"),
    "refcursor": ("a", "", "@v::text"),
    "int[]": ("[0:1]={5,NULL}", "{{1,2},{3,4}}", "@v[0]"),
    "text[]": ('{"",NULL,"NULL","a\\"b"}', "{}", "cardinality(@v)"),
    "numeric[]": ("{1.0,NaN}", "{1.00}", "1 = ANY (@v)"),
    "timestamptz[]": ('{"2020-01-01 00:00+08",infinity}', "{}", "@v[1]"),
    "box[]": ("{(1,1),(0,0);(2,2),(0,0)}", "{}", "@v[2]"),
    "jsonb[]": ('{"{\\"a\\": 1.0}"}', "{null}", "@v[1] -> 'a'"),
    "int4range": ("[1,5]", "empty", "@v @> 5"),
    "int8range": ("(,5)", "[1,)", "upper(@v)"),
    "numrange": ("[1.0,1.50)", "(,)", "lower(@v)"),
    "daterange": ("[2020-01-01,infinity)", "empty", "isempty(@v)"),
    "tsrange": ("[2020-01-01,2020-01-02)", "empty", "@v && '[2020-01-01,)'"),
    "tstzrange": ("[2020-01-01 00:00+08,)", "empty", "lower(@v)"),
    "floatrange": ("[0.1,Infinity]", "empty", "@v @> 1::float8"),
    "int4multirange": ("{[1,3),[5,7)}", "{}", "range_merge(@v)"),
    "int8multirange": ("{(,3)}", "{}", "@v @> 2::bigint"),
    "nummultirange": ("{[1.0,2]}", "{}", "upper(@v)"),
    "datemultirange": ("{[2020-01-01,)}", "{}", "lower(@v)"),
    "tsmultirange": ("{[2020-01-01,)}", "{}", "upper_inf(@v)"),
    "tstzmultirange": ("{[2020-01-01 00:00+08,)}", "{}", "lower(@v)"),
    "mood": ("happy", "so so", "@v > 'so so'"),
    "mood[]": ('{happy,"so so"}', "{}", "'happy' = ANY (@v)"),
    '"odd %s {type}"': ("a", "b", "@v = 'a'"),
    "pair": ('(1,"x,""y")', "(,)", "(@v).y"),
    "pair[]": ('{"(1,a)"}', "{NULL}", "(@v[1]).x"),
    "positive": ("10", "9", "@v + 1"),
    "positive[]": ("{10}", "{9}", "@v[1]"),
    "email": ("b@x", "A@x", "split_part(@v, '@', 1)"),
    "moment": ("2020-01-01 00:00+08", "infinity", "@v + interval '1 day'"),
    "tags": ("{a,b}", "{}", "@v && '{b}'"),
    "hstore": ("a=>1", 'b=>NULL, "c d"=>""', "@v || 'b=>2'"),
    "ltree": ("top.arts", "", "@v || 'x'"),
    "lquery": ("top.*", "*.b", "'top.a'::ltree ~ @v"),
    "citext": ("Anna", "ANNA", "@v = 'anna'"),
    "isbn13[]": ("{978-0-393-04002-9}", "{}", "@v[1]::ean13"),
    "vector(3)": ("[1,2,3]", "[0.1,-0,1e-38]", "@v <=> '[1,1,1]'"),
    "halfvec(2)": ("[0.1,65504]", "[1,2]", "@v <-> '[1,1]'"),
    "sparsevec(5)": ("{1:0.1,5:2}/5", "{}/5", "l2_norm(@v)"),
}
POSTGIS_TYPES = {
    "geometry": ("SRID=3857;CIRCULARSTRING(0 0,1 1,2 0)", "POINT EMPTY", "ST_AsEWKT(@v)"),
    "geometry(Point,4326)": ("POINT(0.1 52)", "SRID=4326;POINT(0 0)", "ST_DWithin(@v, ST_Point(0, 0, 4326), 1)"),
    "geometry(PointZM)": ("POINT(1 2 3 4)", "POINT(-0 1e-300 0.1 0)", "ST_M(@v)"),
    "geometry[]": ("{POINT(1 2):POINT(3 4)}", "{}", "ST_AsText(ST_Collect(@v))"),
    "geography": ("POINT(13.4 52.5)", "LINESTRING(0 0,1 1)", "ST_Distance(@v, 'POINT(2.35 48.86)')"),
    "vector(3)": TYPES["vector(3)"],
    "xml": ('<a b="1">x</a>', "text <!-- c -->", "xpath('/a/@b', xmlelement(name r, @v))"),  # this build has libxml
}  # fmt: skip
NAMES = (
    *("at", "by", "order", "select", "filename", "file_row_number", "file_index", "rowid", "lake file", "r", "x"),
    *("names", "incoming", "current_date", "Mixed", "_EXACT ", "a.b", 'a"b', "it's", "a b", " ", "100%", "%s"),
    *("%(a)s", "{}", "{0}", "line\nbreak", "tab\t", "back\\slash", "$1", "?", "*", "/a~0", "$.a", "1", "--", ";"),
    *("?column?", "_seed"),
    *("a,b", "a=b", "é", "É", "价格", "🦀", "n" * 63, "n" * 62 + "m", "é" * 31),
)
# A NaN is stored apart from its column, under the column's name.
NAME_COLUMNS = {name: ("numeric(9,2)", str(number), "NaN") for number, name in enumerate(NAMES)}
ODD_TABLES = [
    Table("names", NAME_COLUMNS),
    Table("plain_names", {name: ("int", str(number), "-1") for number, name in enumerate(NAMES)}),
    Table("at", key="by", time="at"),
    Table("main", schema="temp", key="r", time="select"),
    Table("temp", schema="main", key="rowid", time="filename"),
    Table("incoming", schema="memory", name="order", key="Id", time="createdAt"),
    Table("order", schema="My Schema", name="it's 100% {a}"),
    Table("longest", schema="s" * 63, name="é" * 31, key="k" * 63, time="t" * 63),
    Table("prices", schema="system", name="价格"),
]


def type_table(types):
    return Table("types", {f"c{n}": (name, *values[:2]) for n, (name, values) in enumerate(types.items())})


@pytest.fixture(scope="module")
def site(module_settings, tmp_path_factory):
    with open_site(module_settings, tmp_path_factory.mktemp("site"), SETUP, [type_table(TYPES), *ODD_TABLES]) as site:
        yield site


def assert_type_is_readable(site, types, name):
    column = f"c{list(types).index(name)}"
    site.assert_as_plain(f"SELECT {column} FROM types ORDER BY id")
    site.assert_as_plain(f"SELECT {types[name][2].replace('@v', column)} FROM types ORDER BY id")
    comparisons = f"""SELECT a.id, count(DISTINCT b.{column}) FROM types a JOIN types b ON a.{column} = b.{column}
                      GROUP BY a.id, a.{column} ORDER BY a.{column}, a.id"""
    if site.accepts(comparisons):
        site.assert_as_plain(comparisons)


@pytest.mark.parametrize("name", TYPES)
def test_a_type_is_read_and_compared_as_in_a_plain_table(site, name):
    assert_type_is_readable(site, TYPES, name)


def test_all_types_are_read_together(site):
    site.assert_as_plain("SELECT * FROM types ORDER BY id", BOTH)


@pytest.mark.parametrize("table", ODD_TABLES, ids=lambda table: table.dataset)
def test_a_table_is_read_under_any_name(site, table):
    key = quote(table.key)
    time = quote(table.time)
    site.assert_as_plain(f"SELECT * FROM {table.path} ORDER BY {key}")
    site.assert_as_plain(f"SELECT {time}, max({key}) FROM {table.path} WHERE {key} > 0 GROUP BY 1 ORDER BY 1")
    site.assert_as_plain(f"SELECT {key} FROM {table.path} WHERE {time} < '2026-01-01' ORDER BY {time} DESC, 1 LIMIT 3")
    site.assert_as_plain(f"SELECT to_jsonb(t) FROM {table.path} t WHERE {key} IN (0, 2, 5) ORDER BY {key}")


@pytest.mark.parametrize("name", NAMES, ids=ascii)
def test_a_column_is_filtered_and_grouped_under_any_name(site, name):
    column = quote(name)
    site.assert_as_plain(f"SELECT {column}, count(*) FROM plain_names WHERE {column} >= 0 GROUP BY 1")
    site.assert_as_plain(f"SELECT {column} FROM names ORDER BY id")


def test_postgis_is_read_and_moved_back_unchanged(fresh_settings, tmp_path):
    programs = Path(shutil.which("postgres-postgis") or pytest.skip("run `make engines`")).resolve().parent
    with older_postgres(18, programs=programs) as url:
        database = SecretStr(url("maps"))
        settings = fresh_settings.model_copy(update={"hot_pg_url": database, "warm_pg_url": database})
        setup = "CREATE EXTENSION postgis; CREATE EXTENSION vector"
        with open_site(settings, tmp_path, setup, [type_table(POSTGIS_TYPES)]) as site:
            site.assert_as_plain("SELECT * FROM types ORDER BY id", BOTH)
            for name in POSTGIS_TYPES:
                assert_type_is_readable(site, POSTGIS_TYPES, name)
            site.assert_as_plain("SELECT id FROM types ORDER BY c1 <-> ST_Point(0, 50, 4326), c5 <-> '[1,1,1]', id")
            assert_moves_back_unchanged(site, "c0::bytea, c1::bytea, c2::bytea, c3, c4::bytea, vector_send(c5)")
            assert_boxes_are_refused(site)


def assert_boxes_are_refused(site):
    box = "ST_3DMakeBox(ST_PointZ(1e-20, 0, 0), ST_PointZ(1 / 3::float8, 1, 1))"
    assert site.sql(f"SELECT ST_XMax({box}::text::box3d) = ST_XMax({box})") == [(False,)]
    boxes = Table("boxes", {"extent": ("box3d", "BOX3D(0 0 0,1 2 3)", None)})
    with connect(site) as cursor:
        boxes.create(cursor)
    write_policy(site, [type_table(POSTGIS_TYPES), boxes])
    refused = site.tiering("install")
    assert (refused.code, "box3d values" in refused.err) == (1, True), refused


def assert_moves_back_unchanged(site, columns):
    """Compare the binary form of the values, which has every bit of a coordinate."""
    site.ok("untier", "types")
    statement = f"SELECT ({columns})::text FROM types ORDER BY id"
    site.plain.execute(statement)
    assert site.sql(statement) == site.plain.fetchall()


@pytest.mark.parametrize(
    ("names", "columns"),
    [
        (["vector(3)", "halfvec(2)", "sparsevec(5)"], "vector_send(c0), halfvec_send(c1), sparsevec_send(c2)"),
        (["isbn13[]", "numeric(9,2)", '"odd %s {type}"'], "c0, c1, c2"),
    ],
    ids=["pgvector", "no binary form"],
)
def test_an_extension_type_is_moved_back_unchanged(fresh_settings, tmp_path, names, columns):
    with open_site(fresh_settings, tmp_path, SETUP, [type_table({name: TYPES[name] for name in names})]) as site:
        assert_moves_back_unchanged(site, columns)


@pytest.mark.parametrize(
    ("table", "cause"),
    [
        (Table("t", {"v": ("int", "1", "2"), "V": ("int", "3", "4")}), "differ only in case"),
        (Table("t", {"_EXACT": ("int", "1", "2")}), "differ only in case"),
        (Table("t", {"_exact": ("int", "1", "2")}), "_exact"),
        (Table("t", name="a.b"), "a.b"),
        (Table("t", name="line\nbreak"), "break"),
        (Table("t", key="the key"), "the key"),
    ],
    ids=["case", "_EXACT", "_exact", "dot", "newline", "key"],
)
def test_a_table_that_could_not_be_read_is_refused(fresh_settings, tmp_path, table, cause):
    site = Installation.configured(without_mongo(fresh_settings), tmp_path)
    with connect(site) as cursor:
        table.create(cursor)
    (tmp_path / "deployments" / "policies.yaml").unlink()
    drafted = site.tiering("init", "--min-mb", 0, "--at", NOW)
    assert cause in drafted.out.partition("Cannot move yet")[2]
    assert (drafted.code, "was not written" in drafted.err) == (3, True)
    write_policy(site, [table])
    refused = site.tiering("install")
    assert (refused.code != 0, cause in refused.err) == (True, True), refused


def test_a_table_that_gains_a_confusable_column_stays_usable(fresh_settings, tmp_path):
    table = Table("t")
    with open_site(fresh_settings, tmp_path, "SELECT", [table]) as site:
        with connect(site) as tiered:
            for cursor in (tiered, site.plain):
                cursor.execute('ALTER TABLE t ADD "V" int DEFAULT 7')
                table.insert(cursor, 6, days_ago(300))
        stopped = site.tiering("run", "hot-to-warm", "--at", NOW)
        assert "differ only in case" in stopped.out + stopped.err
        assert site.sql("SELECT count(*) FROM t WHERE id = 6") == [(1,)]
        site.assert_as_plain("SELECT id, v FROM t ORDER BY id")
        site.assert_as_plain('SELECT id, "V" FROM t ORDER BY id')
        assert "Rename the column" in site.tiering("query", "SELECT * FROM t", "--engine", "auto").err
        assert "paused" in site.ok("install").err
        site.ok("untier", "t")
        site.plain.execute("SELECT * FROM t ORDER BY id")
        assert site.sql("SELECT * FROM t ORDER BY id") == site.plain.fetchall()
