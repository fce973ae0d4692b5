"""The query engine `auto`, which gives PostgreSQL's result, and uses DuckDB where that is known to be the same.

PostgreSQL parses the statement (stores/analysis.py), so that every name, type and constant has PostgreSQL's meaning.
plan/select.py translates the parse tree to DuckDB's SQL, using only the list in plan/equivalents.py. If the statement
needs anything else, or DuckDB meets a value that it cannot handle, api.py runs the statement in PostgreSQL.
A statement that reads only collections is DuckDB's SQL (collections.py). See docs/decisions/0085-auto-engine.md.
"""
