"""The forms in which a client can run a query. Most take their snapshot before they lock the query's tables."""

from __future__ import annotations

import io
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager

import psycopg2

from tests.support.wait import wait_until

RETRY = "40001"
FORMS = {
    "select": ("", "{query}"),
    "copy": ("", "COPY ({query}) TO STDOUT"),
    "create table as": ("", "DROP TABLE IF EXISTS pg_temp.answer; CREATE TEMP TABLE answer AS {query}; TABLE answer"),
    "cursor": ("", "DECLARE answer CURSOR FOR {query}; FETCH ALL answer"),
    "execute": ("PREPARE answer AS {query}", "EXECUTE answer"),
    "stable function": (
        "CREATE FUNCTION forms.answer() RETURNS text LANGUAGE sql STABLE AS $body$ {query} $body$",
        "SELECT forms.answer()",
    ),
    "refresh": (
        "CREATE MATERIALIZED VIEW forms.answer AS {query} WITH NO DATA",
        "REFRESH MATERIALIZED VIEW forms.answer; TABLE forms.answer",
    ),
    "repeatable read": ("SET default_transaction_isolation = 'repeatable read'", "{query}"),
    "serializable": ("SET default_transaction_isolation = serializable", "{query}"),
}
"""What a session runs once, and what it runs for each answer."""

_DIGEST = "SELECT concat(count(*), ' rows, ', sum(hashtext(r::text))) FROM forms.entrance, {} r"
_WAITING = "SELECT count(*) FROM pg_locks WHERE relation = 'forms.gate'::regclass AND NOT granted"


class FormReaders:
    """A session for each form. An answer is a digest of a view's rows, or the SQLSTATE of an error."""

    def __init__(self, url, view, forms=FORMS):
        self._url = url
        self._query = _DIGEST.format(view)
        self._cleanup = ExitStack()
        self._control = self._connect()
        self._control.execute("CREATE SCHEMA forms; CREATE TABLE forms.gate AS SELECT; ANALYZE forms.gate")
        # Like the tables of any view, the gate is locked only after a statement has been parsed.
        self._control.execute("CREATE VIEW forms.entrance AS TABLE forms.gate")
        self._cleanup.callback(self._control.execute, "DROP SCHEMA forms CASCADE")
        self._cursors = {form: self._connect() for form in forms}
        self._pool = self._cleanup.enter_context(ThreadPoolExecutor(len(forms)))
        for form, cursor in self._cursors.items():
            cursor.execute(f"SET jit = off; {FORMS[form][0].format(query=self._query)}")

    def close(self):
        self._cleanup.close()

    def digest(self, table):
        return self._fetch_value(_DIGEST.format(table))

    def read(self):
        """Return form → answer."""
        return dict(zip(self._cursors, self._pool.map(self._answer, self._cursors), strict=True))

    @contextmanager
    def waiting(self):
        """Let each reader wait for a lock during the block, as for that of a move. Then fill the yielded answers."""
        answers = {}
        self._control.execute("BEGIN; LOCK forms.gate")
        try:
            results = self._pool.map(self._answer, self._cursors)
            wait_until(lambda: self._fetch_value(_WAITING) == len(self._cursors), "all readers wait")
            yield answers
        finally:
            self._control.execute("ROLLBACK")
        answers.update(zip(self._cursors, results, strict=True))

    def _connect(self):
        connection = self._cleanup.enter_context(closing(psycopg2.connect(self._url)))
        connection.autocommit = True
        return connection.cursor()

    def _fetch_value(self, statement):
        self._control.execute(statement)
        return self._control.fetchone()[0]

    def _answer(self, form):
        cursor = self._cursors[form]
        statement = FORMS[form][1].format(query=self._query)
        try:
            if form == "copy":
                cursor.copy_expert(statement, text := io.StringIO())
                return text.getvalue().strip()
            cursor.execute(statement)
            return cursor.fetchone()[0]
        except psycopg2.Error as error:
            if error.pgcode != RETRY:
                print(form, error)
            return error.pgcode


def wrong_answers(answers, *accepted):
    return {form: answer for form, answer in answers.items() if answer not in (RETRY, *accepted)}
