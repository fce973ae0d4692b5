"""Statements on the table `mixed`, by the engine that `auto` must choose for them."""

IN_POSTGRES = (
    # DuckDB's padding with zeros would give these quotients more digits.
    "SELECT id, (sum(amount) + 1000000000000000000) / 7 FROM mixed GROUP BY 1 ORDER BY 1",
    "SELECT sum(CASE WHEN id < 0 THEN a_numeric * 0.0825 ELSE 100000000000000 END) / 7 FROM mixed",
    "SELECT count(*) FROM mixed WHERE props ->> '/pricing' IS NOT NULL",
    "SELECT count(*) FROM mixed WHERE props ->> 'price' = '19.90'",
    "SELECT sum((props ->> 'rate')::numeric(38, 18)), max(props ->> ''), max(props ->> '$browser') FROM mixed",
    """SELECT count(*) FROM mixed WHERE props @> '{"plan": "a"}'""",
    "SELECT jsonb_build_object('id', id, 'when', a_date) FROM mixed ORDER BY id",
    "SELECT id, length(words), tags[-1], concat(id, a_bool) FROM mixed ORDER BY id",
    "SELECT (1, 2)::text, id FROM mixed ORDER BY id",
    "SELECT (id, a_int2) FROM mixed ORDER BY id",
    "SELECT id, to_char(created_at, 'Mon YYYY') FROM mixed ORDER BY id",
    "SELECT a_int2 FROM mixed ORDER BY a_int2 FETCH FIRST 2 ROWS WITH TIES",
    "SELECT a_int2 % 2, avg(id) > 0 FROM mixed GROUP BY a_int2 ORDER BY 1 FETCH FIRST ROW WITH TIES",
    "SELECT icu FROM mixed ORDER BY icu, id",
    "SELECT max(icu), count(*) FILTER (WHERE a_text LIKE 'a\\_b') FROM mixed",
    "SELECT id, span, code FROM public.mixed WHERE span = '1 day' AND code = 'ab' ORDER BY public.mixed.id",
    "SELECT count(*) FROM mixed WHERE a_numeric > (SELECT avg(a_numeric) FROM mixed)",
)
IN_DUCKDB = (
    "SELECT * FROM mixed ORDER BY id",
    "SELECT id FROM mixed WHERE short IN ('a', 'b ') OR short NOT IN ('', 'A', 'ab', '9') ORDER BY id",
    "SELECT id, EXISTS (SELECT * FROM mixed WHERE id = l.id * 9), EXISTS (SELECT max(id) FROM mixed WHERE id < 0), "
    "EXISTS (SELECT DISTINCT a_bool FROM mixed OFFSET 3), EXISTS (SELECT id FROM mixed GROUP BY 1 ORDER BY 1 OFFSET 9) "
    "FROM labels l ORDER BY id",
    "SELECT id FROM mixed ORDER BY id OFFSET 230",
    "SELECT id FROM mixed ORDER BY id OFFSET 3 FETCH FIRST 2 ROWS ONLY",
    "SELECT m.at, m.by, at + 1 AS at FROM mixed m ORDER BY id",
    "SELECT id / 2, id % 7, -id / 7 FROM mixed ORDER BY a_int4 DESC, id",
    "SELECT to_char(created_at, 'YYYY-MM'), count(*) FROM public.mixed GROUP BY 1 ORDER BY count(*), min(id)",
    "SELECT a_anyenum, sum(amount), max(amount) FROM mixed WHERE a_anyenum > 'sad' GROUP BY 1 ORDER BY 1",
    "SELECT count(*) FROM mixed WHERE a_date < '03/04/24' AND a_timestamptz > '2024-03-01 00:00+08'",
    "SELECT count(*) FROM mixed WHERE created_at > now() - 100 * interval '1 year' AND a_float4 > 0.1",
    "SELECT label, count(m.id) FROM labels LEFT JOIN mixed m USING (id, a_int4) GROUP BY 1 ORDER BY 1",
    "SELECT 7 / 2, 1.0 / 3, 'a' || 'b', -2147483648, 0.000100, date '2024-01-31' + interval '1 month'",
)
WITH_A_LAST_STEP = (
    "SELECT a_int4, CASE WHEN avg(id) > 120 THEN 0 ELSE count(*) END FROM mixed GROUP BY 1 ORDER BY count(*) DESC, 1",
    "SELECT icu, count(*) FROM mixed GROUP BY icu ORDER BY icu DESC LIMIT 9",
    "SELECT a_bool, avg(a_numeric), round(avg(a_int4), 2), sum(a_int8) / count(*) FROM mixed GROUP BY 1 ORDER BY 1",
    "SELECT to_char(date_trunc('month', created_at), 'Mon YY') FROM mixed GROUP BY date_trunc('month', created_at) "
    "HAVING avg(a_int2) > 5 ORDER BY date_trunc('month', created_at)",
    "SELECT avg(amount), avg(a_int4) FILTER (WHERE false), sum(a_numeric) / nullif(count(*), 0) FROM mixed",
)
