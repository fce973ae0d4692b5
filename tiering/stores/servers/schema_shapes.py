"""Describe a server's schema (its "shape"): extensions, roles, grants, tables, collections and indexes.

A disaster recovery test compares the description of a restored server with that of the primary. Partitions are omitted,
because they change daily. A description contains no passwords or rows.
"""

from __future__ import annotations

import hashlib
import json

from tiering.stores.mongo.documents import MongoDatabase
from tiering.stores.mongo.errors import map_errors
from tiering.stores.postgres.connection import Postgres, fetch

_USER_SCHEMAS = (
    "n.nspname NOT IN ('pg_catalog', 'information_schema', 'tiering_stage', 'tier_trash') AND n.nspname !~ '^pg_'"
)

_QUERIES = (
    "SELECT 'extension ' || extname, extversion FROM pg_extension",
    """SELECT 'role ' || rolname, concat_ws(' ', CASE WHEN rolsuper THEN 'super' END, CASE WHEN rolcanlogin THEN 'login'
              END, CASE WHEN rolcreatedb THEN 'createdb' END, CASE WHEN rolreplication THEN 'replication' END)
       FROM pg_roles WHERE rolname !~ '^pg_'""",
    """SELECT 'member ' || pg_get_userbyid(member) || ' of ' || pg_get_userbyid(roleid), '' FROM pg_auth_members
       WHERE pg_get_userbyid(roleid) !~ '^pg_' OR pg_get_userbyid(member) !~ '^pg_'""",
    "SELECT 'database ' || datname, pg_encoding_to_char(encoding) || ' ' || datcollate FROM pg_database "
    "WHERE datname = current_database()",
    f"SELECT 'schema ' || n.nspname, pg_get_userbyid(n.nspowner) FROM pg_namespace n WHERE {_USER_SCHEMAS}",
    f"""SELECT CASE WHEN c.relkind IN ('v', 'm') THEN 'view ' ELSE 'table ' END || n.nspname || '.' || c.relname,
              pg_get_userbyid(c.relowner) || ': ' || coalesce(string_agg(a.attname || ' ' ||
              format_type(a.atttypid, a.atttypmod), ', ' ORDER BY a.attnum), '')
       FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
       LEFT JOIN pg_attribute a ON a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped
       WHERE c.relkind IN ('r', 'p', 'v', 'm') AND NOT c.relispartition AND {_USER_SCHEMAS}
       GROUP BY n.nspname, c.relname, c.relkind, c.relowner""",
    f"""SELECT 'index ' || n.nspname || '.' || i.relname, pg_get_indexdef(x.indexrelid)
       FROM pg_index x JOIN pg_class i ON i.oid = x.indexrelid JOIN pg_class c ON c.oid = x.indrelid
       JOIN pg_namespace n ON n.oid = c.relnamespace WHERE NOT c.relispartition AND x.indisvalid AND {_USER_SCHEMAS}""",
    f"""SELECT 'grant on ' || n.nspname || '.' || c.relname || ' to ' ||
              CASE g.grantee WHEN 0 THEN 'public' ELSE pg_get_userbyid(g.grantee) END,
              string_agg(g.privilege_type, ' ' ORDER BY g.privilege_type)
       FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace, aclexplode(c.relacl) g
       WHERE c.relkind IN ('r', 'p', 'v', 'm', 'S') AND NOT c.relispartition AND {_USER_SCHEMAS}
       GROUP BY n.nspname, c.relname, g.grantee""",
    f"""SELECT 'grant on schema ' || n.nspname || ' to ' ||
              CASE g.grantee WHEN 0 THEN 'public' ELSE pg_get_userbyid(g.grantee) END,
              string_agg(g.privilege_type, ' ' ORDER BY g.privilege_type)
       FROM pg_namespace n, aclexplode(n.nspacl) g WHERE {_USER_SCHEMAS} GROUP BY n.nspname, g.grantee""",
)


def postgres_shape(database: Postgres) -> dict[str, str]:
    """Return object name → description, for the schema of one PostgreSQL database and the roles of its server.

    Long descriptions are shortened, and end with a hash of the full text.

    Raises:
        TieringError: the server is unreachable.
    """
    shape: dict[str, str] = {}
    with database.transaction("describe", database.name, read_only=True) as connection:
        for query in _QUERIES:
            shape |= {item: _shorten_text(text or "") for item, text in fetch(connection, query)}
    return shape


def mongo_shape(database: MongoDatabase) -> dict[str, str]:
    """Describe the collections and indexes of one database. A TTL index has an additional `ttl` entry."""
    shape: dict[str, str] = {}
    with map_errors("describe", database.name):
        for name in database.collections():
            shape[f"collection {name}"] = ""
            for index in database.collection(name).list_indexes():
                spec = {key: index[key] for key in ("key", "unique", "sparse") if key in index}
                shape[f"index {name}.{index['name']}"] = _shorten_text(json.dumps(spec, default=str))
                if "expireAfterSeconds" in index:
                    shape[f"ttl {name}.{index['name']}"] = str(index["expireAfterSeconds"])
    return shape


def _shorten_text(text: str) -> str:
    return text if len(text) <= 60 else f"{text[:40]}… {hashlib.sha256(text.encode()).hexdigest()[:12]}"
