"""Run Tiering's embedded S3 server, which is SeaweedFS with all its components in one process."""

from __future__ import annotations

import functools
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from botocore.exceptions import BotoCoreError, ClientError

from tiering.config.proxies import exempt_own_servers
from tiering.embedded.processes import ServerCommand, bare_environment
from tiering.embedded.programs import program_path
from tiering.embedded.state import StackState, write_private

LAKE = "tiering-lake"
BUCKETS = (LAKE, "tiering-backup", "tiering-files")
ACCESS_KEY = "tiering"
REGION = "us-east-1"
PROBE = "stack-probe"
# Every component of SeaweedFS listens on ports, by default on well-known ones.
PARTS = ("master", "volume", "filer", "s3", "admin")
CERTIFICATE = "parts.pem"
KEY = "parts.key"


class EmbeddedS3:
    """The S3 server. It reads its credentials from its environment; buckets are created through the API."""

    name = "s3"
    parts = "s3.parts"
    """The name of the secret with which SeaweedFS's internal components authenticate each other."""

    port_names = tuple(f"s3.{part}{kind}" for part in PARTS for kind in ("", ".grpc"))

    def __init__(self, state: StackState) -> None:
        self._state = state
        self._data = state.directory / "s3"

    @property
    def url(self) -> str:
        """The URL of the S3 endpoint."""
        return f"http://127.0.0.1:{self._state.port('s3.s3')}"

    @property
    def credentials(self) -> tuple[str, str]:
        """The S3 access key and secret key."""
        return ACCESS_KEY, self._state.secret("s3")

    def client(self, attempts: int = 2) -> Any:
        """Return a thread-safe boto3 client for the embedded S3 server.

        A client with one attempt has a short timeout, and is meant for health checks. A second attempt helps when the
        server closes an idle connection just as it is reused. Such a client has a long read timeout rather than more
        retries, because creating a bucket is not idempotent.
        """
        return _client(self.url, *self.credentials, os.getpid(), attempts)

    def prepare(self) -> None:
        """Create the directories, and the secret and certificate with which the components authenticate each other."""
        from tiering.embedded.certificates import make_certificate  # slow, and needed only for a start

        (self._data / "sockets").mkdir(parents=True, exist_ok=True)
        is_changing = self._state.former_secret(self.name) is not None
        if is_changing:
            self._state.change_secret(self.parts)
            self._state.forget_former_secrets(self.parts)
        if is_changing or not (self._data / KEY).exists():
            certificate, key = make_certificate("parts of the stack's S3 server")
            write_private(self._data / CERTIFICATE, certificate)
            write_private(self._data / KEY, key)

    def commands(self) -> Sequence[ServerCommand]:
        """Return the command that starts SeaweedFS, without telemetry and without the components that are not used."""
        access_key, secret_key = self.credentials
        ports = [f"-{part}.port={self._state.port(f's3.{part}')}" for part in PARTS]
        ports += [f"-{part}.port.grpc={self._state.port(f's3.{part}.grpc')}" for part in PARTS]
        disabled_flags = [
            "-webdav=false",
            "-admin.ui=false",
            "-master.telemetry=false",
            "-s3.port.iceberg=0",
            "-s3.port.lance=0",
        ]
        environment = bare_environment(self._state.directory)
        environment |= {
            "AWS_ACCESS_KEY_ID": access_key,
            "AWS_SECRET_ACCESS_KEY": secret_key,
            # Go lets garbage grow to this percentage of the live heap, by default 100. Over 200 MB of that heap are
            # preallocated LevelDB and log buffers, which take no memory until they are written.
            "GOGC": "15",
            **self._security_variables(),
        }
        # By default the sockets are left in /tmp, where one that root owns keeps other users' servers from starting.
        sockets = [f"-{part}.localSocket=sockets/{part}.sock" for part in ("filer", "s3")]
        arguments: list[str | Path] = [program_path(self._state, "s3"), "-logtostderr", "mini", f"-dir={self._data}"]
        arguments += ["-ip=127.0.0.1", "-ip.bind=127.0.0.1", *ports, *disabled_flags, *sockets]
        # Every bucket allocates several volumes, which take no space until they are written.
        arguments += ["-volume.max=5000"]
        return [ServerCommand("s3", arguments, self._state.directory / "logs" / "s3.log", environment, self._data)]

    def _security_variables(self) -> dict[str, str]:
        """Require JWTs and mutual TLS between the components; their ports otherwise give full access without a key.

        Each variable is a key of the file that `weed scaffold -config=security` prints.
        """
        tokens = ("JWT_SIGNING_KEY", "JWT_SIGNING_READ_KEY", "JWT_FILER_SIGNING_KEY", "JWT_FILER_SIGNING_READ_KEY")
        tls_names = [*(f"GRPC_{part}" for part in (*PARTS, "worker", "client")), "HTTPS_master"]
        values = dict.fromkeys(tokens, self._state.secret(self.parts))
        for name in tls_names:
            values |= {f"{name}_CERT": CERTIFICATE, f"{name}_KEY": KEY}
        values |= {"GRPC_CA": CERTIFICATE, "HTTPS_master_CA": CERTIFICATE}
        return {f"WEED_{name.upper()}": value for name, value in values.items()}

    def apply_password(self, notify_clients: Callable[[], None]) -> None:
        """Do nothing: the server reads its keys only at startup, so `Stack` restarts it."""

    def is_ready(self) -> bool:
        """Return whether the S3 server can read a test object.

        The object is created once, so after a restart this checks that older data is readable. Listing objects would
        not be enough: after a SIGKILL, listings work before SeaweedFS's volumes have registered, but reads fail until
        then.
        """
        client = self.client(attempts=1)
        try:
            bucket_names = {bucket["Name"] for bucket in client.list_buckets()["Buckets"]}
            if PROBE not in bucket_names:
                client.create_bucket(Bucket=PROBE)
            if not client.list_objects_v2(Bucket=PROBE).get("KeyCount"):
                client.put_object(Bucket=PROBE, Key="probe", Body=b"ready")
            return bool(client.get_object(Bucket=PROBE, Key="probe")["Body"].read() == b"ready")
        except BotoCoreError, ClientError:
            return False

    def provision(self) -> None:
        """Create the missing buckets. The bucket for Parquet files gets S3 Object Lock, which can be enabled only at
        creation.
        """
        client = self.client()
        bucket_names = {bucket["Name"] for bucket in client.list_buckets()["Buckets"]}
        for name in BUCKETS:
            if name not in bucket_names:
                client.create_bucket(Bucket=name, ObjectLockEnabledForBucket=name == LAKE)
        # Applications overwrite files, and a change of storage class must not hide a concurrent write. Backups are
        # never overwritten, and versioning keeps them if a client that bypasses the vault does so.
        for name in BUCKETS[1:]:
            client.put_bucket_versioning(Bucket=name, VersioningConfiguration={"Status": "Enabled"})


@functools.lru_cache(maxsize=8)
def _client(url: str, access_key: str, secret_key: str, process: int, attempts: int) -> Any:
    """Build a client once per process: loading boto3's S3 model takes longer than most requests."""
    import boto3
    from botocore.config import Config  # slow, and `tiering status` needs no client

    exempt_own_servers(url)
    return boto3.client(
        "s3",
        endpoint_url=url,
        region_name=REGION,
        aws_access_key_id=access_key,
        aws_secret_access_key=secret_key,
        config=Config(
            connect_timeout=2, read_timeout=10 if attempts == 1 else 60, retries={"total_max_attempts": attempts}
        ),
    )
