"""A small client for Prefect's REST API, used to read Secret blocks and by `tiering doctor` and `tiering deploy`.

Prefect's own client takes seconds to import, and retries for a minute before it reports a failure.
"""

from __future__ import annotations

import json
import re
import ssl
import time
import tomllib
import uuid
from base64 import b64encode
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from tiering import errors
from tiering.config.proxies import exempt_own_servers

if TYPE_CHECKING:
    import httpx

URL = "PREFECT_API_URL"
AUTH_STRING = "PREFECT_API_AUTH_STRING"
API_KEY = "PREFECT_API_KEY"
CERT_FILE = "PREFECT_API_SSL_CERT_FILE"
SKIP_VERIFY = "PREFECT_API_TLS_INSECURE_SKIP_VERIFY"
HEADERS = "PREFECT_CLIENT_CUSTOM_HEADERS"
VARIABLES = (URL, AUTH_STRING, API_KEY, CERT_FILE, SKIP_VERIFY, HEADERS)
"""The names of the Prefect settings that hold a server's URL, credentials and connection options."""

VERSION_MIN = (3, 5)
UNFINISHED = ("RUNNING", "PENDING", "CANCELLING")
TAG = "tiering"
"""The tag on Tiering's Prefect deployments. It is also the name of the job variable with Tiering's metadata."""
START_TAG = "start-here"
FIRST_BACKUP_TAG = "first-backup"

BLOCK = re.compile(r"\{\{\s*prefect\.blocks\.secret\.([a-z0-9-]+)(?:\.value)?\s*}}")
"""Matches a reference to a Prefect Secret block, such as `{{ prefect.blocks.secret.db-url }}`."""

CONNECT_SECONDS = 5.0
CHECK_SECONDS = 10.0
REQUEST_SECONDS = 60.0
BUSY = (429, 502, 503)
BUSY_DELAYS = (0.5, 2.0)
RETRY_SECONDS_MAX = 60.0
BLOCK_SECONDS = 60.0
"""How long a process reuses the value of a Secret block."""

Entry = dict[str, Any]
"""A Prefect object, such as a deployment, as a dict in the format of Prefect's API or of prefect.yaml."""

_blocks: dict[tuple[str, str], tuple[float, str]] = {}


@dataclass(frozen=True)
class PrefectServer:
    """A REST client for a Prefect server or a Prefect Cloud workspace.

    `variables` holds the connection settings, such as PREFECT_API_URL, which is required.
    """

    variables: Mapping[str, str] = field(repr=False)

    @property
    def address(self) -> str:
        """The API's URL without credentials."""
        return re.sub(r"[^/]*@", "", self.variables[URL]).rstrip("/")

    @property
    def is_cloud(self) -> bool:
        """Whether the API URL points to a Prefect Cloud workspace rather than a self-hosted server."""
        return bool(re.search(r"/accounts/[^/]+/workspaces/", self.address))

    def request(self, method: str, path: str, body: object = None, seconds: float = REQUEST_SECONDS) -> Any:
        """Send a request to Prefect's API, and return the decoded JSON response.

        Raises:
            StoreUnavailable: The server is unreachable, is overloaded or has failed.
            AccessDenied: The server rejects the credentials, or they lack a permission.
            NotFound: The requested object does not exist.
            Unsupported: The server rejects the request, or is not a Prefect server.
        """
        response = self._send(method, path, body, seconds)
        if response.status_code == 403 and "CSRF" in response.text:
            client = str(uuid.uuid4())
            token = self.request("GET", f"/csrf-token?client={client}")["token"]
            self._client.headers.update({"Prefect-Csrf-Token": token, "Prefect-Csrf-Client": client})
            response = self._send(method, path, body, seconds)
        for delay in BUSY_DELAYS:
            if response.status_code in BUSY:
                time.sleep(_retry_seconds(response, delay))
                response = self._send(method, path, body, seconds)
        code = response.status_code
        context = ("use Prefect at", self.address)
        if code in (401, 403):
            hint = f"Set {AUTH_STRING} (user:password) or, for Prefect Cloud, {API_KEY}."
            refused = "the login"
            if code == 403:
                refused = f"{method} {path}"
                hint = f"Check the role of {API_KEY} or {AUTH_STRING}, and the limits of a Prefect Cloud plan."
            cause = f"the server refuses {refused} (HTTP {code}): {_refusal_reason(response)}"
            raise errors.AccessDenied(*context, cause, hint)
        if code == 404:
            raise errors.NotFound(*context, f"the server did not find {path} (HTTP 404)")
        if code >= 500 or code in BUSY:
            cause = f"{method} {path} failed with HTTP {code}: {_refusal_reason(response)}"
            raise errors.StoreUnavailable(*context, cause, "Try again." if code == 429 else "Read the server's log.")
        if code >= 400:
            raise errors.Unsupported(
                *context, f"{method} {path} was refused with HTTP {code}: {_refusal_reason(response)}"
            )
        try:
            return response.json() if response.content else None
        except ValueError:
            raise self._not_prefect_error() from None

    def find(self, path: str, name: str, query: str = "") -> Entry | None:
        """Fetch the Prefect object at `<path>/<name>`, or return None if it does not exist."""
        try:
            return dict(self.request("GET", f"{path}/{quote(name, safe='/')}{query}"))
        except errors.NotFound:
            return None

    def read_all(self, kind: str, **filters: object) -> list[Entry]:
        """Read all objects of a kind, such as `deployments`, page by page."""
        order = {"sort": "CREATED_DESC"} if kind in ("flows", "deployments", "automations") else {}
        entries: list[Entry] = []
        while page := self.request("POST", f"/{kind}/filter", {"offset": len(entries), **order, **filters}):
            entries += page
        return entries

    def read_own_deployments(self) -> list[Entry]:
        """Fetch the Prefect deployments that `tiering deploy` has created."""
        return [
            entry for entry in self.read_all("deployments", deployments={"tags": {"all_": [TAG]}}) if read_mark(entry)
        ]

    def next_run_time(self, deployment: str) -> datetime | None:
        """Return when a Prefect deployment is next scheduled to run, ignoring dry runs, or None if it is not.

        `deployment` has the form `flow name/deployment name`.
        """
        flow_name, _, name = deployment.partition("/")
        filters = {
            "flows": {"name": {"any_": [flow_name]}},
            "deployments": {"name": {"any_": [name]}, "tags": {"all_": [TAG]}},
            "flow_runs": {"state": {"type": {"any_": ["SCHEDULED"]}}},
        }
        body = filters | {"sort": "EXPECTED_START_TIME_ASC", "limit": 10}
        for run in self.request("POST", "/flow_runs/filter", body, CHECK_SECONDS):
            if not run["parameters"].get("dry_run"):
                return datetime.fromisoformat(run["expected_start_time"]).astimezone(UTC)
        return None

    def own_deployments_by_name(self) -> dict[str, Entry]:
        """Fetch Tiering's Prefect deployments, keyed by their full names, such as `hot-to-warm/market-data`."""
        deployments = self.read_own_deployments()
        flow_ids = sorted({deployment["flow_id"] for deployment in deployments})
        flows = self.read_all("flows", flows={"id": {"any_": flow_ids}}) if deployments else []
        flow_names = {flow["id"]: flow["name"] for flow in flows}
        return {
            f"{flow_names.get(deployment['flow_id'])}/{deployment['name']}": deployment for deployment in deployments
        }

    def online_workers(self, pool: str) -> list[str]:
        """List the names of the workers that are online in a Prefect work pool."""
        workers = self.read_all(f"work_pools/{quote(pool)}/workers", workers={"status": {"any_": ["ONLINE"]}})
        return [worker["name"] for worker in workers]

    def check(self) -> str:
        """Check that the Prefect server responds and has a supported version, and return that version.

        Raises:
            Unsupported: The version is not supported, or the server is not a Prefect server.
            StoreUnavailable: The server is unreachable.
            AccessDenied: The server rejects the credentials.
        """
        try:
            version = self.request("GET", "/hello" if self.is_cloud else "/admin/version", seconds=CHECK_SECONDS)
        except errors.NotFound:
            raise self._not_prefect_error() from None
        if self.is_cloud:
            return "Cloud"
        if not (numbers := parse_version(str(version))):
            raise self._not_prefect_error()
        if numbers[0] != VERSION_MIN[0] or numbers < VERSION_MIN:
            cause = (
                f"the server has version {version}, but {VERSION_MIN[0]}.{VERSION_MIN[1]} or a later 3.x is required"
            )
            raise errors.Unsupported("use Prefect at", self.address, cause, f"Use Prefect {client_version()}.")
        return str(version)

    def read_secret(self, block: str) -> str | None:
        """Return the value of a Secret block, or None if the block does not exist.

        While the server is unreachable, the last value that was read is returned.
        """
        key = (self.address, block)
        now = time.monotonic()
        read_at, value = _blocks.get(key, (None, ""))
        if read_at is None or now - read_at > BLOCK_SECONDS:
            try:
                document = self.find("/block_types/slug/secret/block_documents/name", block, "?include_secrets=true")
            except errors.StoreUnavailable:
                if read_at is None:
                    raise
                document = {"data": {"value": value}}
            if document is None:
                return None
            value = document["data"].get("value")
            _blocks[key] = now, (value := value if isinstance(value, str) else json.dumps(value))
        return value

    def close(self) -> None:
        """Close the connections. A later request opens new ones."""
        if client := self.__dict__.pop("_client", None):
            client.close()

    def _not_prefect_error(self) -> errors.Unsupported:
        hint = f"Correct {URL}; it usually ends with /api."
        return errors.Unsupported("use Prefect at", self.address, "the response does not come from a Prefect API", hint)

    def _send(self, method: str, path: str, body: object, seconds: float) -> httpx.Response:
        import httpx

        url = self.variables[URL].rstrip("/") + path
        timeout = httpx.Timeout(seconds, connect=CONNECT_SECONDS)
        try:
            return self._client.request(method, url, json=body, timeout=timeout)
        except (httpx.HTTPError, httpx.InvalidURL) as exc:
            is_tls = "CERTIFICATE" in str(exc)
            hint = (
                (f"The server's TLS certificate could not be verified. Set {CERT_FILE} to its CA's certificate.")
                if is_tls
                else f"Start the server, or correct {URL}."
            )
            reason = "invalid request" if isinstance(exc, httpx.LocalProtocolError) else str(exc)  # it quotes headers
            cause = f"the server does not respond ({reason or type(exc).__name__})"
            raise errors.StoreUnavailable("connect to Prefect at", self.address, cause, hint) from None

    @cached_property
    def _client(self) -> httpx.Client:
        import certifi
        import httpx

        variables = self.variables
        try:
            headers = dict(json.loads(variables.get(HEADERS, "{}")))
        except ValueError, TypeError:
            raise errors.SettingsError(
                "read settings", HEADERS, "the value is not a JSON object", 'Write the headers as in {"Name": "value"}.'
            ) from None
        if AUTH_STRING in variables:
            headers["Authorization"] = f"Basic {b64encode(variables[AUTH_STRING].encode()).decode()}"
        elif API_KEY in variables:
            headers["Authorization"] = f"Bearer {variables[API_KEY]}"
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        if variables.get(SKIP_VERIFY, "").lower() in ("true", "1", "yes", "on"):
            tls.check_hostname = False
            tls.verify_mode = ssl.CERT_NONE
        elif not self.address.startswith("http://"):
            try:
                tls.load_verify_locations(variables.get(CERT_FILE) or certifi.where())
            except OSError as exc:
                raise errors.SettingsError(
                    "read settings",
                    CERT_FILE,
                    exc.strerror or "unreadable",
                    "Set the variable to the path of a readable CA certificate.",
                ) from exc
        exempt_own_servers(self.address)
        limits = httpx.Limits(keepalive_expiry=2)  # the server closes a connection after 5 idle seconds
        return httpx.Client(headers=headers, verify=tls, follow_redirects=True, limits=limits)


def find_server(overrides: Mapping[str, str]) -> PrefectServer | None:
    """Return a client for the configured Prefect server, or None if no API URL is configured.

    The variables in `overrides` take precedence over Prefect's configuration files.
    """
    home = Path(overrides.get("PREFECT_HOME", "~/.prefect")).expanduser()
    files = (Path(overrides.get("PREFECT_PROFILES_PATH", home / "profiles.toml")), "pyproject.toml", "prefect.toml")
    profiles, pyproject, prefect_toml = (_read_toml(Path(file)) for file in files)
    file_values = dict(profiles.get("profiles", {}).get(overrides.get("PREFECT_PROFILE") or profiles.get("active"), {}))
    for table in (pyproject.get("tool", {}).get("prefect", {}), prefect_toml):
        file_values |= {f"PREFECT_API_{key.upper()}": value for key, value in table.get("api", {}).items()}
    variables = {name: str(value) for name in VARIABLES if (value := overrides.get(name, file_values.get(name)))}
    if is_embedded(overrides):
        variables.pop(CERT_FILE, None)  # it has one certificate, which no HTTPS server uses
    return PrefectServer(variables) if URL in variables else None


def _read_toml(file: Path) -> dict[str, Any]:
    try:
        return tomllib.loads(file.read_text(encoding="utf-8")) if file.is_file() else {}
    except (OSError, ValueError) as exc:
        raise errors.SettingsError("read", str(file), str(exc), "Correct the file.") from exc


def ui_address(url: str) -> str:
    """Convert the URL of a Prefect API to the URL of its web UI, without credentials."""
    cloud = r"api\.(prefect\.cloud)/api/accounts/(.*)/workspaces/"
    address = PrefectServer({URL: url}).address
    return re.sub(cloud, r"app.\1/account/\2/workspace/", address).removesuffix("/api")


def is_embedded(variables: Mapping[str, str]) -> bool:
    """Return whether the PREFECT_* `variables` point to the local Prefect server that `tiering up` runs.

    That server is recognised by the path of its CA certificate file.
    """
    bundle = Path(variables.get("PREFECT_HOME", ""), "authority.pem")
    return URL in variables and variables.get(CERT_FILE) == str(bundle)


def is_reference(value: str) -> bool:
    """Return whether a setting's value looks like a reference to a Prefect block, even a malformed one."""
    return "prefect.blocks." in value


def read_mark(deployment: Entry) -> Entry | None:
    """Return the metadata that `tiering deploy` stored in a deployment.

    Return None if Tiering did not create the deployment, which includes a user's copy of one.
    """
    mark = (deployment.get("job_variables") or {}).get(TAG)
    return mark if isinstance(mark, dict) and mark.get("deployment") == deployment["name"] else None


def client_version() -> str:
    """Return the version of the installed Prefect, without importing it."""
    from importlib.metadata import version

    return version("prefect")


def parse_version(text: str) -> tuple[int, ...]:
    """Parse a version such as "3.5.1rc1" into (3, 5, 1). Return an empty tuple if the text is not a version."""
    match = re.match(r"\d+(\.\d+)+", text)
    return tuple(map(int, match[0].split("."))) if match else ()


def _retry_seconds(response: httpx.Response, default: float) -> float:
    """Return how many seconds to wait according to the `Retry-After` header, or `default` if it has no number.

    The result is capped at RETRY_SECONDS_MAX. Fractions are accepted, because Prefect Cloud sends them.
    """
    header = response.headers.get("Retry-After", "")
    return min(float(header), RETRY_SECONDS_MAX) if re.fullmatch(r"[0-9]+(\.[0-9]+)?", header) else default


def _refusal_reason(response: httpx.Response) -> str:
    """Extract a short error message from a failed Prefect API response.

    The full response is not used, because it would repeat the request, including its job variables.
    """
    try:
        body = dict(response.json())
    except ValueError, TypeError:
        return response.reason_phrase
    details = body.get("exception_detail") or body.get("detail") or response.reason_phrase
    if isinstance(details, list):
        details = "; ".join(f"{'.'.join(map(str, entry.get('loc', ())))}: {entry.get('msg')}" for entry in details)
    return str(details).partition("\n")[0][:400]


def start_page(ui_url: str) -> str:
    """Return the URL of the Prefect UI page that lists only the deployments for moves, backups and recovery tests."""
    page = f"{ui_url}/deployments?tags=%5B%22{START_TAG}%22%5D&limit=25"
    # Another address may lead to Prefect's older UI, which has its own name for the filter.
    return page if ui_url.endswith("/v2") else f"{page}&deployments.tags.name={START_TAG}"
