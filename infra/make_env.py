"""Write `.env` with random passwords: `python3 infra/make_env.py [--kubernetes | --platform FILE]`.

The file is for infra/compose.yaml, or for infra/kubernetes with its example stores. Uses only the standard library,
because the host may have only Docker. An existing file is not overwritten, since servers keep their first password.
"""

from __future__ import annotations

import argparse
import base64
import os
import re
import secrets
import sys
from pathlib import Path
from urllib.parse import quote

COMPOSE = {
    "postgres": "127.0.0.1:5432",
    "mongo": "127.0.0.1:27017",
    "redis": "127.0.0.1:7001",
    "s3": "127.0.0.1:8333",
    "prefect": "127.0.0.1:4200",
    "monitor": "127.0.0.1:9464",
}
KUBERNETES = {
    "postgres": "postgres-rw.tiering-stores:5432",
    "mongo": "mongo-svc.tiering-stores:27017",
    "redis": "redis.tiering-stores:6379",
    "s3": "s3.tiering-stores:8333",
    "prefect": "prefect:4200",
}
IMAGES = {"POSTGRES_IMAGE": "postgres:18-trixie", "MONGO_VERSION": "8.0"}
"""For Compose: the major versions that our image has for test restores. `compose pull` gets their newest patches."""

MONGO_PORT_BESIDE_PLATFORM = "27019"
"""TradingAgents-CN publishes 27017, and 27018 is the default of `tiering gateway`."""


def make_lines(places: dict[str, str]) -> dict[str, str]:
    """Generate passwords and return the variables that the servers and clients need."""
    postgres, redis, mongo, s3, prefect = (secrets.token_hex(24) for _ in range(5))
    database = f"postgresql://tiering:{postgres}@{places['postgres']}"
    documents = f"mongodb://tiering:{mongo}@{places['mongo']}/trading?authSource=admin"
    return {
        "POSTGRES_PASSWORD": postgres,
        "REDIS_PASSWORD": redis,
        "MONGO_PASSWORD": mongo,
        "S3_SECRET_KEY": s3,
        "PREFECT_SERVER_API_AUTH_STRING": f"tiering:{prefect}",
        "PREFECT_API_AUTH_STRING": f"tiering:{prefect}",
        "PREFECT_SERVER_DATABASE_CONNECTION_URL": f"{database}/prefect".replace("://", "+asyncpg://", 1),
        "PREFECT_API_URL": f"http://{places['prefect']}/api",
        **({"PREFECT_UI_URL": f"http://{COMPOSE['prefect']}"} if places is KUBERNETES else {}),  # for links
        "TIERING_MONITOR_LOGIN": f"tiering:{prefect}",
        **({"TIERING_MONITOR_URL": f"http://{places['monitor']}"} if "monitor" in places else {}),
        "TIERING_MONITOR_EXTERNAL_URL": f"http://{COMPOSE['monitor']}",  # in Kubernetes, through `kubectl port-forward`
        "TIERING_SHIPPED_POLICY": "0.4",
        "TIERING_HOT_PG_URL": f"{database}/trading",
        "TIERING_WARM_PG_URL": f"{database}/trading",
        "TIERING_HOT_MONGO_URL": documents,
        "TIERING_WARM_MONGO_URL": documents,
        "TIERING_REDIS_URL": f"redis://:{redis}@{places['redis']}",
        "TIERING_S3_URL": f"http://{places['s3']}",
        "TIERING_S3_ACCESS_KEY": "tiering",
        "TIERING_S3_SECRET_KEY": s3,
        "TIERING_BACKUP_KEY": base64.b64encode(secrets.token_bytes(32)).decode(),
    }


def platform_lines(file: str) -> dict[str, str]:
    """Return the variables for infra/compose.platform.yaml, with the MongoDB login in the platform's `.env`."""
    try:
        text = Path(file).read_text(encoding="utf-8-sig", errors="replace")
    except OSError as exc:
        raise argparse.ArgumentTypeError(f"cannot read {file}: {exc.strerror}") from exc
    line = r"""^(?:export )?MONGODB_(\w+) *= *(?:(["'])(.*?)\2|(.*?))(?: +#.*)? *$"""
    given = {name: quote(quoted or bare, safe="") for name, _, quoted, bare in re.findall(line, text, re.MULTILINE)}
    if not (given.get("USERNAME") and given.get("PASSWORD")):
        raise argparse.ArgumentTypeError(f"{file} must set MONGODB_USERNAME and MONGODB_PASSWORD")
    login = f"mongodb://{given['USERNAME']}:{given['PASSWORD']}"
    path = f"{given.get('DATABASE') or 'tradingagents'}?authSource={given.get('AUTH_SOURCE') or 'admin'}"
    return make_lines(COMPOSE | {"mongo": f"127.0.0.1:{MONGO_PORT_BESIDE_PLATFORM}"}) | {
        "MONGO_PORT": MONGO_PORT_BESIDE_PLATFORM,
        "TIERING_PLATFORM_URL": f"{login}@127.0.0.1:27017/{path}",
        "GATEWAY_PLATFORM_URL": f"{login}@mongodb:27017/{path}",
    }


def main() -> int:
    """Write the file, readable by its owner only."""
    parser = argparse.ArgumentParser(description=__doc__)
    where = parser.add_mutually_exclusive_group()
    where.add_argument("--platform", type=platform_lines, metavar="FILE", help="the .env of TradingAgents-CN")
    where.add_argument("--kubernetes", action="store_true", help="use the stores in infra/kubernetes/stores")
    parser.add_argument("--file", default=".env")
    options = parser.parse_args()
    try:
        target = os.open(options.file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        print(f"{options.file} already exists and was not changed; use --file to write another", file=sys.stderr)
        return 1
    lines = make_lines(KUBERNETES) if options.kubernetes else IMAGES | (options.platform or make_lines(COMPOSE))
    with open(target, "w", encoding="utf-8") as opened:
        opened.writelines(f"{name}={value}\n" for name, value in lines.items())
    print(f"{options.file} written; keep a copy of its TIERING_BACKUP_KEY away from the backups")
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
