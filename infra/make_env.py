"""Write `.env` with random passwords: `python3 infra/make_env.py [--kubernetes | --platform FILE] [--from-backup]`.

The file is for infra/compose.yaml, or for infra/kubernetes with its example stores. Uses only the standard library,
because the host may have only Docker. An existing file is not overwritten, since servers keep their first password.
"""

from __future__ import annotations

import argparse
import base64
import json
import os
import re
import secrets
import subprocess
import sys
import tempfile
import time
from importlib.util import find_spec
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

MONGO_PORTS_BESIDE_PLATFORM = ("27019", "27020")
"""The first that TradingAgents-CN does not use. It usually has 27017, and 27018 is the default of `tiering gateway`."""

CHECKOUT = Path(__file__).absolute().parents[1]
POLICY = "deployments/policies.yaml"
POLICY_COMPONENT = "infra/kubernetes/policy"
POLICY_MOUNTS = ("/app/own-policy/", "/app/policy/")
"""Where pods see a policy from a ConfigMap: with the component, and with a patch of the user's own."""

LOCATION_NAMES = ("TIERING_BACKUP_DIR", "TIERING_BACKUP_S3_URL", "TIERING_BACKUP_BUCKET")
BACKUP_LOCATION = (*LOCATION_NAMES, "TIERING_BACKUP_S3_")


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
        "PREFECT_PLUGINS_ENABLED": "true",
        "PREFECT_PLUGINS_ALLOW": "tiering",
        "TIERING_MONITOR_LOGIN": f"tiering:{prefect}",
        **({"TIERING_MONITOR_URL": f"http://{places['monitor']}"} if "monitor" in places else {}),
        "TIERING_MONITOR_EXTERNAL_URL": f"http://{COMPOSE['monitor']}",  # in Kubernetes, through `kubectl port-forward`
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
    """Return the variables for infra/compose.platform.yaml, with MongoDB's address and login from the platform."""
    try:
        text = Path(file).read_text(encoding="utf-8-sig", errors="replace")
    except OSError as exc:
        raise argparse.ArgumentTypeError(f"cannot read {file}: {exc.strerror}") from exc
    line = r"""^(?:export )?MONGODB_(\w+) *= *(?:(["'])(.*?)\2|(.*?))(?: +#.*)? *$"""
    values = {name: quoted or bare for name, _, quoted, bare in re.findall(line, text, re.MULTILINE)}
    given = {name: quote(value, safe="") for name, value in values.items() if value}
    if "HOST" not in given and "USERNAME" not in given:
        raise argparse.ArgumentTypeError(f"{file} must set MONGODB_HOST; is it the .env of TradingAgents-CN?")
    if ("USERNAME" in given) != ("PASSWORD" in given):
        raise argparse.ArgumentTypeError(f"{file} must set MONGODB_USERNAME and MONGODB_PASSWORD, or neither")
    port = given.get("PORT", "27017")
    if not re.fullmatch(r"[1-9]\d{0,4}", port) or int(port) > 65535:
        raise argparse.ArgumentTypeError(f"MONGODB_PORT in {file} is not a port number")
    login = f"{given['USERNAME']}:{given['PASSWORD']}@" if "USERNAME" in given else ""
    path = f"{given.get('DATABASE', 'tradingagents')}?authSource={given.get('AUTH_SOURCE', 'admin')}"
    # A name without a dot is `localhost` or a container, whose port is published on this host.
    host = given.get("HOST", "")
    host = host if "." in host and not host.endswith(".docker.internal") else "127.0.0.1"
    own_port = next(candidate for candidate in MONGO_PORTS_BESIDE_PLATFORM if candidate != port)
    return make_lines(COMPOSE | {"mongo": f"127.0.0.1:{own_port}"}) | {
        "MONGO_PORT": own_port,
        # As a replica set, the server announces a name that only the platform's containers know.
        "TIERING_PLATFORM_URL": f"mongodb://{login}{host}:{port}/{path}&directConnection=true",
        "TIERING_APP_DATA_DIR": str(Path(file).absolute().parent.resolve() / "data"),
        "GATEWAY_PLATFORM_URL": f"mongodb://{login}mongodb:{port}/{path}",
    }


def read_recovery_kit() -> dict[str, str]:
    """Return the exported settings, which must include the backup location and its key."""
    kit = {name: value for name, value in os.environ.items() if value and name.startswith(("TIERING_", "AWS_"))}
    has_location = kit.keys() & {"TIERING_BACKUP_DIR", "TIERING_BACKUP_S3_URL", "TIERING_S3_URL"}
    if "TIERING_BACKUP_KEY" not in kit or not has_location:
        raise SystemExit("--from-backup: export TIERING_BACKUP_KEY, and TIERING_BACKUP_DIR or TIERING_BACKUP_S3_URL")
    directory = kit.get("TIERING_BACKUP_DIR")
    if directory and not (os.path.isabs(directory) and os.path.isdir(directory)):  # Docker would create it
        raise SystemExit(f"TIERING_BACKUP_DIR={directory} is not the absolute path of a directory; is it mounted?")
    return kit


def read_backup() -> tuple[dict[str, str], dict[str, bytes]]:
    """Read the saved variables and files: with this Python if it has Tiering, and otherwise with Tiering's image."""
    python = [sys.executable]
    # Compose refuses its file without these, although no server is started.
    environment = dict.fromkeys(("POSTGRES_PASSWORD", "REDIS_PASSWORD", "MONGO_PASSWORD", "S3_SECRET_KEY"), "unused")
    environment.update(os.environ)
    try:
        if not find_spec("tiering"):
            compose = ["docker", "compose", "--env-file", os.devnull, "-f", str(CHECKOUT / "infra/compose.yaml")]
            compose += ["--profile", "app"]
            print("building Tiering's image, to read the backups", flush=True)
            subprocess.run([*compose, "build"], env=environment, check=True)
            python = [*compose, "run", "--rm", "--no-deps", "-T", "install", "python"]
        with tempfile.TemporaryDirectory() as without_env_file:
            command = [*python, "-m", "tiering.cli.saved_configuration"]
            text = subprocess.check_output(command, cwd=without_env_file, env=environment, stdin=subprocess.DEVNULL)
    except FileNotFoundError:
        raise SystemExit("--from-backup needs Docker Compose, or a Python in which Tiering is installed") from None
    except subprocess.CalledProcessError:
        raise SystemExit("the backups could not be read, and nothing was written") from None
    saved = json.loads(text.splitlines()[-1])
    if POLICY not in saved["files"]:
        raise SystemExit("the backup location has no configuration, and nothing was written; check the location")
    return saved["variables"], {name: base64.b64decode(data) for name, data in saved["files"].items()}


def recover_lines(new_lines: dict[str, str], is_kubernetes: bool) -> dict[str, str]:
    """Restore the policy files into the checkout, and return the lost installation's variables."""
    kit = read_recovery_kit()
    saved, files = read_backup()
    if not saved:
        print("the backups have no settings: the passwords are new, and other settings have their defaults")
        saved = new_lines
    elif "POSTGRES_PASSWORD" not in saved:
        raise SystemExit("the backups are not of containers; see docs/runbooks/lost-machine.md. Nothing was written.")
    lines = {name: value for name, value in saved.items() if not name.startswith(BACKUP_LOCATION)}
    if all(kit.get(name) == saved.get(name) for name in LOCATION_NAMES):  # the region and the owner still apply
        lines = dict(saved)
    if not os.path.isdir(lines.get("TIERING_SCRATCH_DIR", "/")):
        print(f"TIERING_SCRATCH_DIR is left out, because this host has no {lines.pop('TIERING_SCRATCH_DIR')}")
    if is_kubernetes and lines.get("TIERING_POLICIES", "").startswith(POLICY_MOUNTS):
        files = move_into_component(files)
        # With this line the pods fail if the component is left out, instead of using the policy in the image.
        lines["TIERING_POLICIES"] = f"{POLICY_MOUNTS[0]}policies.yaml"
    for name, data in files.items():
        restore_file(name, data)
    return lines | kit


def move_into_component(files: dict[str, bytes]) -> dict[str, bytes]:
    """Move the policy and the files beside it into the component `policy`, and add the edits that enable it."""
    moved = {}
    names = []
    for path, data in files.items():
        directory, name = os.path.split(path)
        if directory == os.path.dirname(POLICY) and name != "automations.yaml":
            names.append(name)
            moved[f"{POLICY_COMPONENT}/{name}"] = data
        else:
            moved[path] = data

    component = f"{POLICY_COMPONENT}/kustomization.yaml"
    text = (CHECKOUT / component).read_text(encoding="utf-8")
    text = re.sub(r"(?m)^( +files:).*(\n +- .*)*", lambda found: f"{found[1]} {json.dumps(sorted(names))}", text)
    moved[component] = text.encode()

    root = "infra/kubernetes/kustomization.yaml"
    text = (CHECKOUT / root).read_text(encoding="utf-8")
    if not re.search(r"(?m)^(components:.*\bpolicy\b| *- policy\b)", text):
        text, count = re.subn(r"(?m)^components: \[", "components: [policy, ", text)
        if count:
            moved[root] = text.encode()
        else:
            print(f"add `policy` to the components in {root}")
    return moved


def restore_file(name: str, data: bytes) -> None:
    """Write a file into the checkout. Another file of that name is moved aside."""
    path = Path(os.path.normpath(CHECKOUT / name))
    if not path.is_relative_to(CHECKOUT):
        print(f"{name} is outside the checkout; get it with `tiering restore --store configuration --into DIR`")
        return
    if path.exists():
        if path.read_bytes() == data:
            return
        path.rename(f"{path}.before-{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}")
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)
    path.chmod(0o644)  # the containers run as another user
    print(f"{name} restored")


def quote_for_compose(value: str) -> str:
    """Quote a value unless Compose and a shell read it as it is."""
    if re.fullmatch(r"[\w@%+=:,./?-]*", value, re.ASCII):
        return value
    if not re.search(r"['\\]", value):
        return f"'{value}'"
    return '"' + re.sub(r'(["$\\])', r"\\\1", value) + '"'


def main() -> int:
    """Write the file, readable by its owner only."""
    parser = argparse.ArgumentParser(description=__doc__)
    where = parser.add_mutually_exclusive_group()
    where.add_argument("--platform", type=platform_lines, metavar="FILE", help="the .env of TradingAgents-CN")
    where.add_argument("--kubernetes", action="store_true", help="use the stores in infra/kubernetes/stores")
    parser.add_argument(
        "--from-backup",
        action="store_true",
        help="restore a lost host's settings and policy; export the backup location and TIERING_BACKUP_KEY first",
    )
    parser.add_argument("--file", default=".env")
    options = parser.parse_args()
    if os.path.lexists(options.file):
        print(f"{options.file} already exists and was not changed; use --file to write another", file=sys.stderr)
        return 1

    lines = make_lines(KUBERNETES) if options.kubernetes else IMAGES | (options.platform or make_lines(COMPOSE))
    if options.from_backup:
        lines = recover_lines(lines, options.kubernetes)
    if not options.kubernetes:  # kubectl would keep the quotes
        lines = {name: quote_for_compose(value) for name, value in lines.items()}
    with open(os.open(options.file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w", encoding="utf-8") as opened:
        opened.writelines(f"{name}={value}\n" for name, value in lines.items())
    print(f"{options.file} written; keep a copy of its TIERING_BACKUP_KEY away from the backups")
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
