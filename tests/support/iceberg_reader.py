"""DuckDB as another program would use it on the lake: through the Iceberg metadata, without the ledger.

Each statement runs in a process of its own, with the DuckDB of `duckdb_extensions.py`.
"""

import pickle
import subprocess
import sys
from urllib.parse import urlsplit

from tests.support.duckdb_extensions import PROJECT, connect


def read_iceberg_rows(objects, statement, parameters=()):
    return _run(objects, statement, parameters, "fetchall")


def read_iceberg_table(objects, statement, parameters=()):
    return _run(objects, statement, parameters, "to_arrow_table")


def _run(objects, statement, parameters, method):
    secret = _create_secret(objects) if objects.location("").startswith("s3:") else ""
    request = pickle.dumps((secret, statement, list(parameters), method))
    command = [sys.executable, "-m", __name__]
    done = subprocess.run(command, input=request, capture_output=True, check=False, cwd=PROJECT)
    assert done.returncode == 0, done.stderr.decode()
    return pickle.loads(done.stdout)


def _create_secret(objects):
    keys = objects.credentials()
    return f"""CREATE SECRET (TYPE s3, USE_SSL false, URL_STYLE 'path', KEY_ID '{keys.access_key}',
        SECRET '{keys.secret_key}', ENDPOINT '{urlsplit(objects.endpoint.url).netloc}', REGION '{objects.region}')"""


def _answer():
    secret, statement, parameters, method = pickle.load(sys.stdin.buffer)
    with connect("httpfs", "avro", "iceberg") as engine:  # in this order: iceberg needs avro
        engine.execute(f"SET TimeZone = 'UTC'; SET http_proxy = ''; {secret}")
        pickle.dump(getattr(engine.execute(statement, parameters), method)(), sys.stdout.buffer)


if __name__ == "__main__":
    _answer()
