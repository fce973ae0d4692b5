"""Kinds of statement that have once had a wrong result, rebuilt on the tables of structures.py."""

_PAIRS = "(SELECT a.id x, b.id y FROM sales a JOIN sales b ON a.i = b.i AND a.id < b.id)"
_CHAIN = f"FROM {_PAIRS} p JOIN sales q ON q.id = p.x JOIN sales r ON r.id = p.y WHERE q.id < r.id"
_FIRST = "(SELECT id, i, g FROM sales ORDER BY id LIMIT 9)"
_NOT_SAME = "NOT v.flag AND substring(h.s FROM 1) <> h.s"
_RIGHT = "SELECT v.id FROM shops h RIGHT JOIN visits v ON h.id < v.id AND EXISTS (SELECT FROM sales WHERE i = 1)"

IN_TIERING = {
    "rounded in": "SELECT id FROM sales WHERE total IN (SELECT round(total) FROM sales)",
    "not in a sum": "SELECT id FROM sales WHERE total NOT IN (SELECT sum(big) FROM sales WHERE big = 20 GROUP BY id)",
    "in 38 digits": "SELECT id, total IN (SELECT whole FROM sales), whole IN (SELECT total FROM visits) FROM sales",
    "in without a scale": "SELECT id, amount IN (SELECT whole FROM sales) FROM sales",
    "any and all": "SELECT id, total = ANY (SELECT whole FROM sales), total <> ALL (SELECT whole FROM sales), "
    "total > ANY (SELECT whole FROM sales) FROM sales",
    "rows": "SELECT id FROM sales WHERE (total, id) IN (SELECT round(total), id FROM sales)",
    "lists": "SELECT id, total = ANY (ARRAY[whole, round(total)]), round(total) IN (19.9, 20.4) FROM sales",
    "union": "SELECT total FROM sales UNION SELECT whole FROM sales UNION ALL SELECT sum(big) FROM sales",
    "except": "SELECT total FROM sales EXCEPT SELECT round(total) FROM sales",
    "choices": "SELECT CASE WHEN flag THEN whole ELSE total END, coalesce(total, whole), greatest(total, whole), "
    "nullif(total, round(total)), CASE total WHEN round(total) THEN 1 END, total + whole FROM sales",
    "distinct from": "SELECT id, total IS DISTINCT FROM round(total), fine BETWEEN whole AND total FROM sales",
    "using": "SELECT total FROM sales FULL JOIN (SELECT round(total) total FROM visits) v USING (total)",
    "sums of another table": "SELECT i, count(*) FROM shops WHERE id IN (SELECT id FROM sales WHERE g > 0) GROUP BY i",
    "two inequalities": "SELECT id FROM sales a WHERE EXISTS (SELECT FROM sales b "
    "WHERE b.i <> a.i AND b.created_at > a.created_at)",
    "newest row": "SELECT id FROM sales a WHERE NOT EXISTS (SELECT FROM sales b "
    "WHERE b.id <> a.id AND b.created_at > a.created_at)",
    "earlier order": "SELECT id FROM sales a WHERE EXISTS (SELECT 1 FROM sales b "
    "WHERE b.i = a.i AND b.created_at < a.created_at AND b.s <> a.s)",
    "no earlier order": "SELECT id FROM sales a WHERE NOT EXISTS (SELECT 1 FROM sales b "
    "WHERE b.i = a.i AND b.created_at < a.created_at AND b.s <> a.s)",
    "exists in a filter": "SELECT count(*) FILTER (WHERE EXISTS (SELECT FROM sales b WHERE b.i = a.i AND b.g <> a.g)) "
    "FROM sales a",
    "exists with a null": "SELECT id, EXISTS (SELECT FROM sales b WHERE b.i = a.i AND b.s <> a.s) FROM sales a",
    "truncated null": "SELECT id FROM sales WHERE date_trunc('week', paid) <> '2024-01-07'",
    "equal subqueries": f"SELECT a.id, b.id FROM {_FIRST} a JOIN {_FIRST} b ON a.i = b.i WHERE a.g > 1 OR b.id > 5",
    "reversed frame": "SELECT id, count(*) OVER (ORDER BY id ROWS BETWEEN 1 PRECEDING AND 7 PRECEDING) FROM sales",
}

IN_DUCKDB = {
    4202: "SELECT id FROM sales WHERE date_trunc('day', paid)::date < timestamp '2025-08-01 23:59:59.999'",
    4753: "SELECT id, EXISTS (SELECT sum(i) FROM visits WHERE a.i > 2), "
    "g IN (SELECT max(i) FROM visits WHERE a.i > 2) FROM sales a",
    6804: "SELECT id FROM sales WHERE 2060771621 <> i + -2134619525",
    9308: "SELECT id FROM sales a WHERE NOT EXISTS (SELECT FROM nothing n WHERE a.i <= n.i)",
    16803: "SELECT id FROM sales a WHERE NOT EXISTS (SELECT FROM shops h WHERE h.s <> a.s)",
    16863: "SELECT a.paid FROM sales a RIGHT JOIN (SELECT NULL::int n FROM shops) h ON true WHERE a.paid IS NULL",
    17175: "SELECT a.i, a.g, v.i FROM sales a JOIN visits v ON a.i = v.i GROUP BY ROLLUP (a.i, a.g, v.i)",
    17217: "SELECT a.i, v.i FROM sales a JOIN visits v ON (a.i NOT BETWEEN v.i AND v.i) IS NULL",
    17279: "WITH w AS (SELECT DISTINCT ON (i) * FROM sales WHERE s IS NOT NULL ORDER BY i, id DESC) "
    "SELECT w.id, n FROM (SELECT i, count(*) n FROM sales GROUP BY i) q JOIN w USING (i)",
    17338: "SELECT a.id, v.i FROM shops a JOIN visits v ON v.i >= v.i",
    17372: "SELECT h.id, l.x FROM visits v, sales a JOIN LATERAL (SELECT a.id + v.id x) l ON x < 0 "
    "RIGHT JOIN shops h ON true",
    18803: "WITH w AS MATERIALIZED (SELECT 1 FROM shops WHERE false) "
    "SELECT a.id FROM shops a JOIN visits v ON NOT EXISTS (SELECT FROM w) JOIN shops h ON true",
    19635: "SELECT id FROM sales WHERE date_trunc('year', created_at) <= '2025-11-01'",
    19851: "SELECT (SELECT max((SELECT b.g FROM sales b WHERE b.id = a.id))) FROM sales a",
    19984: "SELECT a.i FROM shops h RIGHT JOIN (SELECT i FROM sales GROUP BY i) a ON a.i < h.id",
    20410: "WITH w AS MATERIALIZED (SELECT i, paid FROM shops) SELECT w.i, w.paid FROM w "
    "WHERE NOT EXISTS (SELECT FROM sales b WHERE b.i = w.i AND w.paid > b.paid)",
    21592: "SELECT i, sum(1) OVER (PARTITION BY i ROWS BETWEEN UNBOUNDED PRECEDING AND CURRENT ROW) FROM sales",
    22267: "SELECT id FROM sales a WHERE EXISTS (SELECT FROM (SELECT a.id, b.g FROM sales b WHERE a.i > b.i) s "
    "WHERE s.g <> a.i)",
    22418: "SELECT id, (i, g) NOT IN (SELECT i, g FROM shops) FROM sales",
    22727: "SELECT (SELECT count(a.i) FROM shops WHERE id = 1) FROM sales a",
    22924: "WITH w AS (SELECT flag, count(*) n FROM sales GROUP BY flag ORDER BY flag OFFSET 1) "
    "SELECT w.flag, n FROM w JOIN shops h ON h.flag = w.flag",
    23639: "SELECT * FROM (SELECT sum(i) OVER () w, (SELECT sum(b.i) FROM sales b WHERE b.id >= a.id - 20) n "
    "FROM sales a) s WHERE w IS DISTINCT FROM n",
    23679: "SELECT count(*) FROM shops WHERE id > 1 UNION ALL SELECT count(*) FROM shops WHERE i > 1",
    23688: "SELECT a.id FROM sales a LEFT JOIN visits v ON a.id = v.id WHERE a.i IS NOT DISTINCT FROM v.i",
    23691: "SELECT (SELECT count(*) FROM sales WHERE i = 1), (SELECT count(*) FROM sales WHERE g = 1)",
    23979: "SELECT a.id, EXISTS (SELECT FROM visits x WHERE x.id = a.id AND h.id + 1 <> x.id) "
    "FROM sales a LEFT JOIN shops h USING (id)",
    24320: "SELECT id, (i, g) IN ((1, NULL), (2, 3)), (i, g) IN (SELECT NULL::int, 99) FROM sales",
    24363: "SELECT * FROM (SELECT i, row_number() OVER (PARTITION BY i ORDER BY nullif(g, g)) n FROM sales) s "
    "WHERE n <= 7",
    24540: "SELECT a.id, s.id FROM sales a LEFT JOIN (SELECT v.id, v.i, h.g FROM visits v LEFT JOIN shops h "
    "ON v.i <> h.g) s ON a.i <> s.i WHERE s.g IS NULL",
    24623: "SELECT a.flag FROM sales a RIGHT JOIN (SELECT NOT flag f FROM visits) v ON v.f BETWEEN true AND a.flag "
    "WHERE a.flag IS NULL",
    24624: f"SELECT v.id FROM visits v LEFT JOIN shops h ON true WHERE NOT ({_NOT_SAME}) "
    f"UNION ALL SELECT v.id FROM visits v LEFT JOIN shops h ON true WHERE ({_NOT_SAME}) IS NULL",
    24626: "SELECT a.g, v.g, sum(a.id), count(DISTINCT a.id) FROM sales a JOIN visits v USING (i) GROUP BY 1, 2",
    24828: "SELECT id, row_number() OVER (ORDER BY id ROWS BETWEEN 1 FOLLOWING AND 1 FOLLOWING) FROM sales",
    25170: f"{_RIGHT} UNION ALL {_RIGHT}",
    25213: "SELECT count(*) FROM visits v LEFT JOIN (SELECT i, unnest(ARRAY[1, 2, 3]) e "
    "FROM (SELECT DISTINCT i FROM sales) d) s USING (i)",
    25521: "SELECT count(*) FILTER (WHERE ratio > 1), max(ratio)::text, (SELECT count(*) FROM sales "
    "WHERE ratio <= 1), (SELECT count(*) FROM sales WHERE ratio <> 1) FROM sales WHERE created_at < '2025-06-01'",
    25819: f"SELECT p.x, q.s {_CHAIN} UNION ALL SELECT p.y, q.s || r.s {_CHAIN}",
}
"""By their numbers in https://github.com/duckdb/duckdb/issues."""
