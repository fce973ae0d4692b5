"""A new user's first commands on real servers: a dry run, the list of tables, and the commonest mistakes."""

from __future__ import annotations

import os
import re
import socket
from contextlib import closing
from uuid import uuid4

import psycopg2
import pytest

from tests.support.commands import AT, document

pytestmark = pytest.mark.slow

POSTGRES = "HOT_PG_URL WARM_PG_URL"
MONGO = "HOT_MONGO_URL WARM_MONGO_URL"
PASSWORD = r":[^:@]+@"
PORT = r"(?<=127.0.0.1:)\d+"


def execute(settings, statement):
    with closing(psycopg2.connect(settings.hot_pg_url.get_secret_value())) as connection, connection:
        cursor = connection.cursor()
        cursor.execute(statement)
        return cursor.fetchall() if cursor.description else None


def insert_bar(settings, table, day):
    execute(settings, f"INSERT INTO hot.{table} VALUES ('A', 'US', '1m', '{day} 15:00Z', 1, 1, 1, 1, 1, 1, 'test')")


def edit_settings(monkeypatch, names, pattern, replacement):
    for name in names.split():
        monkeypatch.setenv(f"TIERING_{name}", re.sub(pattern, replacement, os.environ[f"TIERING_{name}"], count=1))


def test_dry_run_writes_nothing_and_names_what_the_run_moves(run, install, fresh_settings, monkeypatch):
    install("market_bars")
    for day in ("2024-05-01", "2024-06-20"):
        insert_bar(fresh_settings, "market_bars", day)
    with monkeypatch.context() as read_only:
        edit_settings(read_only, POSTGRES, "$", "?options=-c%20default_transaction_read_only%3Don")
        preview = run("run", "hot-to-warm", "--dry-run", "--at", AT)
    assert preview.returncode == 0, preview.stderr
    assert execute(fresh_settings, "SELECT count(*) FROM tiering.move") == [(0,)]
    unit = r"market_bars/[\d-]+"
    assert re.findall(unit, preview.stdout) == ["market_bars/2024-05-01"]
    assert len(document(run("run", "hot-to-warm", "--dry-run", "--at", AT, "--json"))["moves"]) == 1
    assert re.findall(unit, run("run", "hot-to-warm", "--at", AT).stdout) == ["market_bars/2024-05-01"]


def test_catalog_shows_the_datasets(run, install):
    install("market_bars", "news", "model_artifacts")

    def rows_of(statement):
        return document(run("query", statement, "--engine", "duckdb", "--json"))["rows"]

    assert document(run("query", "SHOW TABLES", "--json"))["rows"] == [["market_bars"], ["news"]]
    for statement in ("SHOW TABLES", "SELECT table_name FROM information_schema.tables ORDER BY 1"):
        assert rows_of(statement) == [["market_bars"], ["news"]]
    assert [row[2] for row in rows_of("DESCRIBE")] == ["market_bars", "news"]
    for name in ("market_bars", "news"):
        columns = rows_of(f"SELECT column_name, data_type FROM information_schema.columns WHERE table_name = '{name}'")
        assert columns == [row[:2] for row in rows_of(f"DESCRIBE {name}")]
    for condition in ("true", "symbol = 'A'"):
        unread = f"SELECT count(*) FROM query_table('market_bars'), information_schema.tables WHERE {condition}"
        assert "name it in FROM" in run("query", unread, "--engine", "duckdb").stderr


def test_dataset_of_files_is_not_called_missing_or_offered_as_a_table(run, install):
    install("market_bars", "model_artifacts")
    assert "is a dataset of files" in run("query", "FROM model_artifacts").stderr
    assert "a dataset: market_bars." in run("query", "SELECT * FROM market_bar").stderr
    misspelt = run("query", "FROM market_bar", "--engine", "duckdb").stderr
    assert "Tables: market_bars." in misspelt
    assert "Did you mean" not in misspelt


def test_market_data_is_refused_if_it_would_leave_out_daily_bars(run, install, fresh_settings):
    install("market_bars", "index_bars")
    insert_bar(fresh_settings, "market_bars", "2024-05-01")
    statement = "SELECT count(timestamp), count(*) / 2 FROM market_data"
    for engine, half in (("auto", 0), ("postgres", 0), ("duckdb", 0.5)):
        assert document(run("query", statement, "--engine", engine, "--json"))["rows"] == [[1, half]]
    insert_bar(fresh_settings, "index_bars", "2024-05-01")
    for engine in ("auto", "postgres", "duckdb"):
        refused = run("query", statement, "--engine", engine)
        assert (refused.returncode, "index_bars" in refused.stderr) == (2, True)


def test_a_collection_is_joined_with_a_table_only_as_duckdbs_sql(run, install):
    install("market_bars", "news")
    assert document(run("query", "SELECT count(*) / 2 + 0.5 FROM news", "--json"))["rows"] == [[0.5]]
    assert document(run("query", "SELECT 7 / 2 AS news, count(*) FROM market_bars", "--json"))["rows"] == [[3, 0]]
    joined = "SELECT count(*) FROM market_bars JOIN news USING (symbol)"
    refused = run("query", joined)
    assert (refused.returncode, "--engine duckdb" in refused.stderr) == (2, True)
    assert document(run("query", joined, "--engine", "duckdb", "--json"))["rows"] == [[0]]
    assert "undefined" in run("query", "SELECT sqrt(count(*) - 1) FROM news").stderr


def test_backups_list_is_backups(run, fresh_settings, monkeypatch):
    monkeypatch.setenv("TIERING_BACKUP_KEY", fresh_settings.backup_key.get_secret_value())
    monkeypatch.setenv("TIERING_BACKUP_BUCKET", fresh_settings.backup_bucket)
    for words in ("list postgresql --json", "--store postgresql --json list"):
        done = run("backups", *words.split())
        assert done.returncode == 0, done.stderr
        assert {row["store"] for row in document(done)["due"]} == {"postgresql"}


@pytest.mark.parametrize(
    ("command", "names", "pattern", "replacement", "sentence"),
    [
        ("plan", "", "", "", "Tiering is not installed in this database."),
        ("hold list", "", "", "", "Tiering is not installed in this database."),
        ("plan", POSTGRES, PORT, "{closed}", "Cannot connect to PostgreSQL."),
        ("run expire", POSTGRES, PORT, "{closed}", "Cannot connect to PostgreSQL."),
        ("install", POSTGRES, PASSWORD, ":mistyped@", "PostgreSQL rejected the user name or password."),
        ("plan", POSTGRES, r"\w+$", "shop", "The PostgreSQL database does not exist."),
        ("plan", "POLICIES", "$", ".typo", "The policy file cannot be read."),
        ("install", MONGO, PASSWORD, ":mistyped@", "MongoDB rejected the user name or password."),
    ],
)
def test_mistake_opens_with_a_plain_sentence(run, monkeypatch, command, names, pattern, replacement, sentence):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        edit_settings(monkeypatch, names, pattern, replacement.format(closed=closed.getsockname()[1]))
        done = run(*command.split())
    assert done.stderr.startswith(sentence), done.stderr
    assert done.returncode in (1, 2)
    assert "mistyped" not in done.stderr
    assert "LINE 1" not in done.stderr


def test_missing_settings_open_with_a_plain_sentence(run, monkeypatch):
    monkeypatch.delenv("TIERING_HOT_PG_URL")
    assert run("plan").stderr.startswith("Required settings are missing.")


def test_missing_privilege_opens_with_a_plain_sentence(run, fresh_settings, monkeypatch):
    role = f"novice_{uuid4().hex}"
    execute(fresh_settings, f"CREATE ROLE {role} LOGIN PASSWORD 'novice'")
    edit_settings(monkeypatch, POSTGRES, "//.*@", f"//{role}:novice@")
    done = run("install")
    execute(fresh_settings, f"DROP ROLE {role}")
    assert done.stderr.startswith("The PostgreSQL role lacks a privilege."), done.stderr


def test_missing_bucket_opens_with_a_plain_sentence(run, install, monkeypatch):
    install("model_artifacts")
    edit_settings(monkeypatch, "FILES_BUCKET", "$", "-typo")
    for words in (["files", "put", "model_artifacts", __file__], ["plan"]):
        done = run(*words)
        assert done.stderr.startswith("The S3 bucket does not exist."), done.stderr


@pytest.mark.parametrize(
    ("name", "pattern", "replacement", "opening"),
    [
        ("S3_SECRET_KEY", ".+", "mistyped", "Warning: the lake cannot be used. S3 rejected the secret key."),
        ("S3_URL", PORT, "{closed}", "Warning: the lake cannot be used. Cannot connect to S3."),
        ("LAKE_BUCKET", "$", "-typo", "Created the bucket"),
    ],
)
def test_install_reports_a_mistake_about_s3(run, install, monkeypatch, name, pattern, replacement, opening):
    install("market_bars")
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        edit_settings(monkeypatch, name, pattern, replacement.format(closed=closed.getsockname()[1]))
        done = run("install", "--at", AT)
    assert done.returncode == 0, done.stderr
    assert done.stderr.startswith(opening), done.stderr


def test_mistakes_about_s3_open_with_a_plain_sentence(run, install, fresh_settings, monkeypatch):
    """They show at the first move to the lake: `install` works without S3."""
    install("market_bars")
    for day in ("2021-05-03", "2024-06-20"):
        insert_bar(fresh_settings, "market_bars", day)
    assert run("run", "hot-to-warm", "--at", AT).returncode == 0
    for name, pattern, replacement, sentence in (
        ("LAKE_BUCKET", "$", "-typo", "The S3 bucket does not exist."),
        ("S3_ACCESS_KEY", ".+", "unknown", "S3 does not know the access key."),
        ("S3_SECRET_KEY", ".+", "mistyped", "S3 rejected the secret key."),
        ("S3_URL", PORT, "{closed}", "Cannot connect to S3."),
    ):
        with socket.socket() as closed, monkeypatch.context() as mistake:
            closed.bind(("127.0.0.1", 0))
            edit_settings(mistake, name, pattern, replacement.format(closed=closed.getsockname()[1]))
            done = run("run", "to-cold", "--at", AT)
        assert done.stderr.startswith(sentence), done.stderr
    corrected = run("run", "to-cold", "--at", AT)
    assert "COMMITTED" in corrected.stdout, corrected.stderr
