"""Load Tiering's settings from environment variables and the `.env` file.

No other module interprets these sources. Load the settings once, and pass them to the code that needs them.

This module opens no connection, except to read the Prefect Secret blocks that settings refer to. `stores/opening.py`
uses the settings to connect to the databases and buckets.
"""

from __future__ import annotations

import os
import re
import threading
from contextlib import closing
from functools import lru_cache
from pathlib import Path
from typing import Annotated, Any, cast

from pydantic import (
    AfterValidator,
    BeforeValidator,
    Field,
    SecretStr,
    ValidationError,
    ValidationInfo,
    field_validator,
    model_validator,
)
from pydantic_settings import BaseSettings, PydanticBaseSettingsSource, SettingsConfigDict

from tiering.config import aws, azure, prefect_api
from tiering.config.env_file import EnvFile, shared_env_file, with_live_secrets
from tiering.errors import PolicyError, SettingsError
from tiering.launch import PROJECT
from tiering.model.backup import REREAD_PERCENT
from tiering.model.buckets import (
    check_endpoint,
    is_azure,
    is_s3,
    names_azure,
    parse_bucket,
    parse_lake,
    parse_remote,
    split_lake_endpoint,
)
from tiering.model.catalogs import parse_catalogs
from tiering.model.operators import OF_POSTGRES, OF_REDIS, parse_operator
from tiering.model.policy_files import DEPLOYED_POLICIES, OWN_POLICIES, digest_policy
from tiering.upgrade.readers.shipped_policy import find_recorded_policy

LEDGER_HINT = (
    "PostgreSQL is needed even if all your data is in MongoDB: it holds the ledger, which records where moved "
    "data is. To start a local PostgreSQL, run `tiering stack up`. Servers whose URLs you have exported are not "
    "started."
)
LAKE_HINT = (
    "Set TIERING_LAKE to a directory or to s3://bucket/prefix, or run `tiering run`, which offers a directory in the "
    "project. For an S3 server of your own, set TIERING_S3_URL."
)
ENV_FILE = Path(".env")
BUILT_IN_POLICIES = Path(PROJECT, DEPLOYED_POLICIES)

_CONFIG = SettingsConfigDict(env_prefix="TIERING_", extra="ignore", frozen=True, defer_build=True)
_building = threading.Lock()
"""A lock for building the pydantic validators of the settings classes on first use, which is not thread-safe."""

OfPostgres = Annotated[str, AfterValidator(lambda text: text and parse_operator(text, OF_POSTGRES).text)]
OfRedis = Annotated[str, AfterValidator(lambda text: text and parse_operator(text, OF_REDIS).text)]
OptionalUrl = Annotated[SecretStr | None, BeforeValidator(lambda url: url or None)]
"""The type of an optional server URL. An empty environment variable means no server, even if `.env` sets a URL."""

S3Url = Annotated[str, AfterValidator(check_endpoint)]
BucketLocation = Annotated[str, AfterValidator(parse_bucket)]
AwsAccount = Annotated[str, Field(pattern=r"^([0-9]{12})?$")]
DatabaseKinds = Annotated[str, Field(pattern=r"^((postgresql|mongodb)(, ?(postgresql|mongodb))?)?$")]


class LakeLocation(BaseSettings):
    """The setting TIERING_LAKE, from which the S3 settings and the names of the buckets are derived.

    Other code reads only the derived settings. `lake_bucket` is then the absolute path if the lake is a directory. An
    empty `s3_url`, `files_bucket` or `backup_bucket` means that there is none.
    """

    model_config = _CONFIG

    lake: str = Field(
        default="",
        description="Tiering stores the Parquet files of moved rows here. Write the absolute path of a directory, or "
        "`s3://bucket/prefix`. The bucket is on AWS, unless you append `?endpoint=https://host:port` or set "
        "`TIERING_S3_URL`. For Azure, write `https://ACCOUNT.blob.core.windows.net/CONTAINER/PREFIX`. "
        "See docs/reference/servers.md#object-stores.",
    )
    azure_connection_string: SecretStr = Field(
        default=SecretStr(""),
        description="This is the connection string of your Azure storage account, with its key or a SAS token. Without "
        "it, Tiering uses the `AZURE_*` variables, a managed identity or `az login`.",
    )

    @model_validator(mode="before")
    @classmethod
    def _derive_from_lake(cls, values: dict[str, Any]) -> dict[str, Any]:
        if not values.get("lake"):
            return values
        location = parse_lake(values["lake"])
        if str(values.get("lake_bucket") or location).removesuffix("/") != location:
            raise ValueError("the variable TIERING_LAKE_BUCKET names another location, so remove one of them")
        derived = {"lake_bucket": location}
        defaults = {}
        if endpoint := split_lake_endpoint(values["lake"])[1]:
            if str(values.get("s3_url") or endpoint).rstrip("/") != endpoint.rstrip("/"):
                raise ValueError("the variable TIERING_S3_URL names another server, so remove one of them")
            derived["s3_url"] = endpoint
        elif not values.get("s3_url"):
            # On AWS, a bucket with one of the default names would be a stranger's.
            defaults = {"files_bucket": ""} | ({} if values.get("backup_s3_url") else {"backup_bucket": ""})
            derived["s3_url"] = ""
            has_s3_backups = values.get("backup_bucket") and not names_azure(values["backup_bucket"])
            if is_s3(location) or values.get("files_bucket") or has_s3_backups:
                derived["s3_region"] = values.get("s3_region") or aws.find_region(os.environ)
                derived["s3_url"] = aws.find_s3_endpoint(os.environ, derived["s3_region"])
        return {name: value for name, value in (defaults | values | derived).items() if name in cls.model_fields}

    @field_validator("lake_bucket", check_fields=False)
    @classmethod
    def _check_lake_bucket(cls, location: str, info: ValidationInfo) -> str:
        if info.data.get("lake"):
            return location
        if location.startswith("s3://"):
            raise ValueError("write bucket or bucket/prefix here, or put this address in TIERING_LAKE")
        return parse_bucket(location)

    @field_validator("azure_connection_string", "backup_azure_connection_string", check_fields=False)
    @classmethod
    def _check_connection_string(cls, text: SecretStr) -> SecretStr:
        if text:
            azure.parse_connection_string(text.get_secret_value())
        return text


class BackupLocation(LakeLocation):
    """The settings for where backups are stored: a directory, a separate S3 server, or the main S3 server."""

    backup_dir: Path | None = Field(
        default=None,
        description="To store backups in a mounted directory instead of a bucket, set this to the "
        "directory's absolute path. Prepare a new backup directory with `tiering backups init`.",
    )
    backup_s3_url: S3Url | None = Field(
        default=None,
        description="To keep the backup bucket on another S3 server, set this to the server's `http(s)://host:port`. "
        "By default, the backups are on the server in `TIERING_S3_URL`.",
    )
    backup_s3_access_key: SecretStr = Field(
        default=SecretStr(""),
        description="This setting is the access key for the S3 server that holds the backups. A separate "
        "backup server requires its own key, except on AWS, where Tiering can use the standard "
        "credential chain. Tiering sends `TIERING_S3_ACCESS_KEY` only to the server in "
        "`TIERING_S3_URL`.",
    )
    backup_s3_secret_key: SecretStr = Field(
        default=SecretStr(""),
        description="This setting is the secret key that belongs to `TIERING_BACKUP_S3_ACCESS_KEY`.",
    )
    backup_s3_region: str | None = Field(
        default=None,
        description="This setting is the S3 region of the backup bucket. The default is `TIERING_S3_REGION` "
        "if the backups are on the server in `TIERING_S3_URL`, and otherwise `us-east-1`.",
    )
    backup_bucket: Annotated[str, AfterValidator(parse_remote)] = Field(
        default="tiering-backup",
        description="Tiering stores backups, and the archived WAL and oplog, in this bucket. For Azure, write "
        "`https://ACCOUNT.blob.core.windows.net/CONTAINER/PREFIX`.",
    )
    backup_azure_connection_string: SecretStr = Field(
        default=SecretStr(""),
        description="If the backups are in another Azure storage account than the lake, set this to its connection "
        "string. The default is `TIERING_AZURE_CONNECTION_STRING`.",
    )
    s3_owner: AwsAccount = Field(
        default="",
        description="To require that a specific AWS account owns this region's buckets, set this to the 12-digit ID "
        "of the account. See docs/optional/regions.md#the-mirror.",
    )
    backup_s3_owner: AwsAccount = Field(
        default="",
        description="This setting is the 12-digit ID of the AWS account that must own the backup bucket. If "
        "the backups are on the server in `TIERING_S3_URL`, the default is `TIERING_S3_OWNER`.",
    )

    @field_validator("backup_dir", mode="before")
    @classmethod
    def _check_backup_dir(cls, path: str | Path | None) -> str | Path | None:
        if path and not Path(path).is_absolute():
            raise ValueError("write an absolute path")
        return path or None

    @field_validator("backup_s3_url")
    @classmethod
    def _check_backup_url(cls, url: str | None, info: ValidationInfo) -> str | None:
        if url and info.data.get("backup_dir"):
            raise ValueError("set either the backup S3 URL or the backup directory, not both")
        if url and not re.fullmatch(r"https?://[^/@\s]+(/\S*)?", url):
            raise ValueError("write https://host:port, without credentials")
        return url or None

    @field_validator("backup_bucket")
    @classmethod
    def _check_backup_bucket(cls, location: str, info: ValidationInfo) -> str:
        if is_azure(location) and info.data.get("backup_s3_url"):
            raise ValueError("this is an address on Azure, so remove TIERING_BACKUP_S3_URL")
        return location


class TransferSettings(BaseSettings):
    """The settings for uploading and downloading backups: bandwidth limits, outage timeout and periodic rereading."""

    model_config = _CONFIG

    backup_outage_seconds: int = Field(
        default=900,
        ge=0,
        description="If the backup location becomes unreachable, a running backup or restore waits this many seconds "
        "for it to come back. See docs/reference/backups.md#long-backups.",
    )
    backup_upload_bytes_per_second: int = Field(
        default=0,
        description="Each backup uploads at most this many compressed bytes per second. The value must be at least "
        "`100000`, or `0` for no limit.",
    )
    backup_download_bytes_per_second: int = Field(
        default=0,
        description="Each verification, test restore, drill and restore downloads at most this many "
        "compressed bytes per second. The value must be at least `100000`, or `0` for no limit. "
        "For an urgent recovery, set the value to `0` to remove the download limit.",
    )
    backup_reread_percent: float = Field(
        default=REREAD_PERCENT,
        ge=0,
        le=100_000,
        description="To detect damage, Tiering rereads this percentage of the older data in backups of S3 "
        "buckets and of files each month. The value `0` turns off the rereading of backups, and "
        "`400` rereads all their data about once a week. See "
        "docs/reference/backups.md#lake-backups.",
    )

    @field_validator("backup_upload_bytes_per_second", "backup_download_bytes_per_second")
    @classmethod
    def _check_rate(cls, rate: int) -> int:
        if rate and rate < 100_000:  # meant as megabytes, or so low that the source gives up between two parts
            raise ValueError("write 0, or at least 100000 bytes per second")
        return rate


class WatchdogSettings(BaseSettings):
    """The timeout after which a flow run that makes no progress is stopped.

    This setting can be loaded on its own, because a recovery test may run on a machine without any database settings.
    """

    model_config = _CONFIG

    no_progress_seconds: int = Field(
        default=1800,
        ge=0,
        description="A job in Prefect fails with `NoProgress` if it makes no progress for this many seconds. "
        "Each database request times out after this many seconds, even outside Prefect. Use `0` "
        "to turn off the timeouts of jobs and of database requests. See "
        "docs/runbooks/stuck-unit.md#a-run-that-makes-no-progress and docs/reference/operation.md#timeouts.",
    )


class Settings(BackupLocation, TransferSettings, WatchdogSettings):
    """Tiering's main settings, such as database and S3 addresses. Each is read from the variable `TIERING_<NAME>`.

    URLs may contain a password, so they are secrets and `str()` does not show them. `make docs` copies the fields'
    descriptions to docs/reference/settings.md.
    """

    model_config = SettingsConfigDict(env_file=".env", defer_build=False)

    hot_pg_url: SecretStr = Field(
        description="This setting is the URL of the PostgreSQL database that your application writes to, in the form "
        "`postgresql://user:password@host:port/database`."
    )
    warm_pg_url: SecretStr = Field(
        default=SecretStr(""),
        validate_default=True,
        description="This setting is the URL of the PostgreSQL database in which Tiering keeps its records, "
        "the tables of older rows (the warm tier) and the Iceberg catalog. By default, Tiering uses the database in "
        "`TIERING_HOT_PG_URL`, and moves to the warm tier then do not copy data between databases.",
    )
    hot_mongo_url: OptionalUrl = Field(
        default=None,
        description="To tier collections, set this to the URL of your MongoDB database, in the form "
        "`mongodb://user:password@host:port/database`. If the URL is unset or empty, Tiering does not move any "
        "documents.",
    )
    warm_mongo_url: OptionalUrl = Field(
        default=None,
        description="This setting is the URL of the MongoDB database to which older documents are moved (the "
        "warm tier). By default, Tiering uses the database in `TIERING_HOT_MONGO_URL`.",
    )
    redis_url: OptionalUrl = Field(
        default=None,
        description="This setting is the URL of the Redis server that holds the cache and counts reads. For a single "
        "server, write `redis://:password@host:port/0` or `unix://:password@/path?db=0`. For a cluster, list one or "
        "more nodes, as in `redis://:password@host:port,host:port`. Percent-encode any special characters in the "
        "password. If the URL is unset or empty, Tiering does not use Redis.",
    )
    platform_url: OptionalUrl = Field(
        default=None,
        description="To copy data from TradingAgents-CN, set this to the URL of its MongoDB, such as "
        "`mongodb://user:password@host:27017/tradingagents?authSource=admin`. See docs/tradingagents/adopting.md.",
    )
    gateway_listen: str | None = Field(
        default=None,
        description="If you set this to a `host:port`, `tiering up` runs the gateway on that address. The gateway is "
        "a proxy that lets Tiering move old documents out of the MongoDB at `TIERING_PLATFORM_URL`. Without this "
        "setting, `tiering gateway` listens on `127.0.0.1:27018`. See docs/tradingagents/gateway.md.",
    )
    gateway_tls_file: Path | None = Field(
        default=None,
        description="To make the gateway accept only TLS connections, set this to a PEM file that contains a "
        "certificate and its key.",
    )
    gateway_recall_documents: int = Field(
        default=250_000,
        ge=0,
        description="The gateway copies at most this many moved documents back into MongoDB for a single command. Use "
        "`0` for no limit. See docs/tradingagents/gateway.md#the-budget-of-a-recall.",
    )
    gateway_recall_seconds: float = Field(
        default=25,
        ge=0,
        le=86_400,
        description="A MongoDB command waits at most this many seconds for the gateway to copy moved documents back. "
        "Keep the value below your application's socket timeout. Use `0` for no limit.",
    )
    lake_service_listen: str = Field(
        default="127.0.0.1:5445",
        description="The lake service, through which PostgreSQL reads rows on S3, listens on this `host:port`.",
    )
    lake_service_address: str | None = Field(
        default=None,
        description="PostgreSQL reads rows on S3 by connecting to `tiering lake serve` at this `host:port`. "
        "By default, PostgreSQL uses the address in `TIERING_LAKE_SERVICE_LISTEN`.",
    )
    lake_service_tls_file: Path | None = Field(
        default=None,
        description="To use your own certificate, set this to a PEM file that contains the certificate and "
        "its key. With your own certificate, `tiering lake serve` accepts only TLS connections. "
        "By default, the service generates a certificate.",
    )
    lake_service_readers: int = Field(
        default=4,
        ge=1,
        description="At most this many queries can read rows on S3 through `tiering lake serve` at the same time.",
    )
    lake_service_reader_bytes: int = Field(
        default=256 << 20,
        ge=32 << 20,
        description="Each query can use this many bytes of memory in `tiering lake serve`, the service that "
        "reads rows on S3 for PostgreSQL. The value must be at least 32 MiB.",
    )
    s3_url: S3Url = Field(
        description="This setting is the address of your S3 server, in the form `http(s)://host:port`, without "
        "credentials. It is required unless you set `TIERING_LAKE`. The URL can include a path, and options such as a "
        "private CA. See "
        "docs/reference/servers.md#the-url."
    )
    s3_access_key: SecretStr = Field(
        default=SecretStr(""),
        description="This setting is the access key for your S3 server. Without an access key, Tiering uses the "
        "standard AWS credential chain: the `AWS_*` variables, a profile with SSO, or the role of the machine or pod.",
    )
    s3_secret_key: SecretStr = Field(
        default=SecretStr(""), description="This setting is the secret key that belongs to `TIERING_S3_ACCESS_KEY`."
    )
    s3_region: str = Field(
        default="us-east-1",
        description="This setting is the S3 region of your buckets. If `TIERING_LAKE` names a bucket on AWS, the "
        "default is the region in `AWS_REGION` or in your AWS profile.",
    )
    lake_bucket: str = Field(
        default="tiering-lake",
        description="Without `TIERING_LAKE`, Tiering stores the Parquet files of moved rows in this bucket. To share a "
        "bucket, you can write "
        "`bucket/prefix` in any bucket setting. See docs/reference/servers.md#a-prefix-in-a-shared-bucket.",
    )
    backup_key: SecretStr | None = Field(
        default=None,
        description="Tiering encrypts backups with this key, which consists of 32 bytes in base64. List any older "
        "keys after the current key, separated by commas. `tiering up` generates a key for you. Keep a copy of the "
        "key on another machine. See docs/handbook/backups.md and docs/runbooks/lost-key.md.",
    )
    archive_interval_seconds: float | None = Field(
        default=None,
        ge=0.05,
        le=10,
        description="Tiering collects new WAL or oplog entries for this many seconds before it uploads them. The "
        "interval can be from 0.05 to 10 seconds, and defaults to 0.2 for the WAL and 0.4 for the oplog. See "
        "docs/reference/backups.md#requests-and-their-cost.",
    )
    files_bucket: BucketLocation = Field(
        default="tiering-files",
        description="This bucket holds the datasets of files, such as charts, exported reports and models. "
        "Without such datasets, Tiering does not need it.",
    )
    iceberg_catalogs: OptionalUrl = Field(
        default=None,
        description="This setting configures the external Iceberg catalogs for `tiering lake register`. List "
        "PyIceberg's properties as `CATALOG.PROPERTY=VALUE`, separated by commas, such as "
        "`athena.type=glue,athena.glue.region=eu-west-1`.",
    )
    notify_urls: OptionalUrl = Field(
        default=None,
        description="Tiering sends notifications about alerts and failed drills to these URLs, separated by spaces. "
        "Use the URL formats of [Apprise](https://github.com/caronc/apprise), such as `mailto://`, `slack://` or "
        "`json://`.",
    )
    ping_url: OptionalUrl = Field(
        default=None,
        description="While all is well, the monitor requests this `http(s)` URL once a minute, and so does each "
        "`tiering health --notify`. Use the URL of a service that notifies you when the requests stop, such as "
        "Healthchecks.io.",
    )
    evidence_key: SecretStr | None = Field(
        default=None,
        description="Tiering signs the reports of recovery drills with this key, which consists of 32 bytes in "
        "base64. By default, the signing key is derived from the backup key.",
    )
    policies: Path = Field(
        default=DEPLOYED_POLICIES,
        description="This setting is the path of the policy file. Without it, Tiering looks in the project "
        "directory. See docs/reference/policies.md#which-policy-file-is-used.",
    )
    app_data_dir: Path | None = Field(
        default=None, description="To back up your application's files, set this to the directory that contains them."
    )
    scratch_dir: Path | None = Field(
        default=None,
        description="Tiering writes temporary files to this directory, which defaults to the system's "
        "temporary directory. The directory needs space for the sorted rows and the Parquet file "
        "of each time range that is being written or read back. The scratch directory holds the "
        "temporary servers of drills, and the historical data that `tiering adopt` reads. See "
        "docs/reference/limits.md#large-units.",
    )
    scratch_pg_url: OptionalUrl = Field(
        default=None,
        description="Test restores and drills of logical backups create their databases on the PostgreSQL "
        "server at this URL. By default, Tiering starts a temporary local server for each test "
        "restore. See docs/reference/backups.md#logical-backups-of-postgresql.",
    )
    journal_dir: Path = Field(
        default=Path(".tiering-journal"),
        description="The Python client (`tiering.access`) keeps buffered writes in this directory until they are "
        "stored in the database. The directory must be on persistent storage.",
    )
    warming_bytes_max: int = Field(
        default=256 << 20,
        ge=0,
        description="Each run that warms the cache adds at most this many bytes to Redis, or fewer if Redis has less "
        "free memory.",
    )
    monitor_listen: str = Field(
        default="127.0.0.1:9464",
        description="The monitor listens on this `host:port`. If you do not set an address and port 9464 is in use, "
        "`tiering up` chooses a free port. See docs/reference/operation.md#monitoring.",
    )
    monitor_login: SecretStr | None = Field(
        default=None,
        description="The monitor requires this login, written as `user:password`. If you do not set a login, `tiering "
        "up` uses the login of the embedded Prefect server. With your own Prefect server, `tiering up` generates a "
        "login and writes it to `.env`. So does `tiering monitor`, which refuses to start if there is no `.env`.",
    )
    monitor_url: str | None = Field(
        default=None,
        description="The job `log-gaps` checks the monitor at this `http://host:port`, and notifies you if the "
        "monitor is down. If you use `tiering up`, the default is the monitor that this command starts.",
    )
    monitor_external_url: str | None = Field(
        default=None,
        description="This setting is the address at which your browser reaches the monitor, such as "
        "`https://ops.example.com/tiering`. Links to data quality results (Data Docs) begin with this address, which "
        "defaults to `TIERING_MONITOR_URL`. `tiering up` writes the address to `.env`, unless the value there has a "
        "host other than `127.0.0.1`.",
    )
    monitor_file: Path | None = Field(
        default=None,
        description="The monitor saves the last 24 hours of metrics in this file, so that they survive a restart. If "
        "you use `tiering up`, the default is a file in `.stack`.",
    )
    region: str | None = Field(
        default=None,
        description="This setting is the name of the region in which this machine runs. By default, Tiering assumes "
        "the primary region of the policy file. See docs/optional/regions.md.",
    )
    regions_dir: Path = Field(
        default=Path("."),
        description="Tiering reads the settings of the other regions from the `.env.<region>` files in this directory.",
    )
    witness_bucket: BucketLocation = Field(
        default="tiering-witness",
        description="This bucket, which all regions share, records which region is the primary.",
    )
    hot_patroni_url: OptionalUrl = Field(
        default=None,
        description="If Patroni manages this region's PostgreSQL, set this to Patroni's URL, such as "
        "`http://user:password@host:8008`.",
    )
    warm_patroni_url: OptionalUrl = Field(
        default=None,
        description="If Patroni manages a separate PostgreSQL server for the warm tier, set this to the URL "
        "of that server's Patroni.",
    )
    hot_pg_operator: OfPostgres | None = Field(
        default=None,
        description="This setting identifies your CloudNativePG or Aurora cluster, so that Tiering can scale it, "
        "block its writes and promote it. See docs/reference/servers.md#operators-and-aws.",
    )
    warm_pg_operator: OfPostgres | None = Field(
        default=None,
        description="This setting identifies the CloudNativePG or Aurora cluster of a separate warm "
        "database. Tiering can block the writes of the warm database's cluster and promote it, "
        "but does not scale it.",
    )
    redis_operator: OfRedis | None = Field(
        default=None,
        description="This setting identifies the RedisCluster or the ElastiCache replication group that runs your "
        "Redis. See docs/reference/servers.md#operators-and-aws.",
    )
    manual_promotion: DatabaseKinds = Field(
        default="",
        description="List the databases of this region that you want to promote by hand during a failover. Write "
        "`postgresql`, `mongodb`, or both with a comma between them. See docs/optional/regions.md#failover.",
    )
    mirror_interval_seconds: int | None = Field(
        default=None,
        ge=1,
        description="When Tiering mirrors a bucket to another region, it waits at most this many seconds "
        "before it looks for new objects again. The default is 1800 seconds on AWS, and 2 "
        "seconds elsewhere. See docs/optional/regions.md#the-mirror.",
    )
    prefect_pool: str | None = Field(
        default=None,
        description="`tiering up` and `tiering deploy` deploy the jobs to this Prefect work pool. By default, Tiering "
        "keeps the pool that it used last, or else uses `local` unless another project owns that pool. "
        "See "
        "docs/optional/your-prefect.md#work-pools.",
    )
    traces: bool = Field(
        default=False,
        description="If this is `true`, the Python client (`tiering.access`) creates OpenTelemetry spans for its "
        "calls.",
    )
    fan_out: int = Field(
        default=2,
        ge=1,
        le=64,
        description="A job in Prefect moves this many groups of time ranges in parallel, from 1 to 64. "
        "`tiering run` uses this setting only for tables that have the key `table` in the policy "
        "file.",
    )
    dask_scheduler: str | None = Field(
        default=None,
        description="To run parallel moves on a Dask cluster instead of in threads, set this to the `tcp://host:port` "
        "of the Dask scheduler.",
    )

    @field_validator("warm_pg_url")
    @classmethod
    def _default_to_hot_url(cls, url: SecretStr, info: ValidationInfo) -> SecretStr:
        return url or info.data.get("hot_pg_url", url)

    @field_validator("iceberg_catalogs")
    @classmethod
    def _check_catalogs(cls, text: SecretStr | None) -> SecretStr | None:
        parse_catalogs(text.get_secret_value() if text else "")
        return text

    @field_validator("redis_url")
    @classmethod
    def _check_redis_url(cls, url: SecretStr | None) -> SecretStr | None:
        scheme = url.get_secret_value().partition(":")[0] if url else "redis"
        if "sentinel" in scheme:
            raise ValueError("sentinel is not supported: use the primary's address, or one that follows the primary")
        if scheme not in ("redis", "rediss", "unix"):
            raise ValueError("write redis://:password@host:port/0")
        return url

    @property
    def has_lake(self) -> bool:
        """Whether a lake is configured. The Python client can do without one."""
        return bool(self.lake or self.s3_url)

    @property
    def is_one_database(self) -> bool:
        """Whether hot and warm tables share a database, so that a hot-to-warm move copies nothing."""
        return self.hot_pg_url.get_secret_value() == self.warm_pg_url.get_secret_value()


class RecoverySettings(BackupLocation, TransferSettings):
    """The settings for restoring backups, such as their location and encryption key. No database URL is required."""

    model_config = SettingsConfigDict(env_file=".env")

    s3_url: S3Url = ""
    s3_access_key: SecretStr = SecretStr("")
    s3_secret_key: SecretStr = SecretStr("")
    s3_region: str = "us-east-1"
    backup_key: SecretStr
    evidence_key: SecretStr | None = None
    notify_urls: OptionalUrl = None
    scratch_dir: Path | None = None
    scratch_pg_url: OptionalUrl = None

    @field_validator("s3_url")
    @classmethod
    def _require_location(cls, url: str, info: ValidationInfo) -> str:
        if (
            not url
            and not info.data.get("lake")
            and not is_azure(info.data.get("backup_bucket", ""))
            and not any(info.data.get(name, "malformed") for name in ("backup_dir", "backup_s3_url"))
        ):
            raise ValueError("this setting is required if there is no other backup location")
        return url


class RegionSettings(BackupLocation):
    """The addresses of one region's databases and buckets. All are optional: a region may have only a bucket."""

    hot_pg_url: SecretStr | None = None
    warm_pg_url: SecretStr | None = None
    hot_patroni_url: OptionalUrl = None
    warm_patroni_url: OptionalUrl = None
    hot_pg_operator: OfPostgres | None = None
    warm_pg_operator: OfPostgres | None = None
    redis_operator: OfRedis | None = None
    manual_promotion: DatabaseKinds = ""
    hot_mongo_url: OptionalUrl = None
    warm_mongo_url: OptionalUrl = None
    redis_url: OptionalUrl = None
    s3_url: S3Url | None = None
    s3_access_key: SecretStr = SecretStr("")
    s3_secret_key: SecretStr = SecretStr("")
    s3_region: str = "us-east-1"
    lake_bucket: str = "tiering-lake"
    files_bucket: BucketLocation = "tiering-files"
    witness_bucket: BucketLocation = "tiering-witness"

    @classmethod
    def settings_customise_sources(
        cls,
        settings_cls: type[BaseSettings],
        init_settings: PydanticBaseSettingsSource,
        env_settings: PydanticBaseSettingsSource,
        dotenv_settings: PydanticBaseSettingsSource,
        file_secret_settings: PydanticBaseSettingsSource,
    ) -> tuple[PydanticBaseSettingsSource, ...]:
        """Ignore environment variables when loading a region's settings, since they describe the local region."""
        return init_settings, dotenv_settings


class _RegionKey(RegionSettings):
    backup_key: SecretStr | None = None


class ServerSettings(BaseSettings):
    """The settings for the local PostgreSQL, MongoDB and Redis servers that Tiering can install and run.

    They cover the download source, the installation directory and Redis's memory limit.
    """

    model_config = _CONFIG | SettingsConfigDict(env_ignore_empty=True)

    servers_dir: Path | None = Field(
        default=None,
        description="Tiering installs PostgreSQL, Redis and MongoDB in this directory. The default is "
        "`~/.cache/tiering/servers`, or the corresponding directory under `XDG_CACHE_HOME`. Do not move the "
        "directory, because its path is embedded in the installed programs. See docs/reference/servers.md.",
    )
    servers_mirror: SecretStr | None = Field(
        default=None,
        description="To download the servers from a mirror of conda-forge, set this to "
        "`https://[user:password@]host/path/conda-forge`. The URL must point to the directory that contains "
        "`linux-64/` and `noarch/`.",
    )
    servers_archives: Path | None = Field(
        default=None,
        description="To install the servers without using the network, set this to a directory that you have filled "
        "with `tiering servers install --download-to DIR`.",
    )
    servers_lock: Path | None = Field(
        default=None,
        description="To install other server packages, set this to a lock file that `tiering servers lock` has "
        "created. By default, Tiering uses its built-in lock file for your platform.",
    )
    servers_prefer_path: bool = Field(
        default=False,
        description="If this is `true`, Tiering prefers a suitable PostgreSQL, Redis or MongoDB on your `PATH` for "
        "new embedded servers, test restores and drills.",
    )
    servers_timeout_seconds: int = Field(
        default=30,
        ge=1,
        description="If a download stalls for this many seconds, Tiering resumes it on a new connection.",
    )
    redis_maxmemory: str = Field(
        default="64mb",
        pattern=r"^[1-9][0-9]{0,6}[mMgG][bB]$",
        description="This setting is the memory limit of each Redis node, in `mb` or `gb`. A new limit takes "
        "effect when the node restarts. The memory limit applies to local servers, Compose and "
        "Kubernetes. In Kubernetes, the limit is `768mb`, and you must raise the pod's memory "
        "limit if you increase it.",
    )
    redis_maxmemory_policy: str = Field(
        default="volatile-lru",
        pattern=r"^((volatile|allkeys)-(lru|lfu|random)|volatile-ttl|noeviction)$",
        description="This setting is the eviction policy of each Redis node, including nodes in Compose and "
        "Kubernetes. A new policy takes effect when the node restarts. See docs/reference/servers.md#eviction-policy.",
    )
    xdg_cache_home: Path | None = Field(default=None, validation_alias="XDG_CACHE_HOME")

    @field_validator("servers_mirror")
    @classmethod
    def _check_mirror(cls, url: SecretStr | None) -> SecretStr | None:
        if url and not re.fullmatch(r"https?://([^/@\s]+@)?([\w.-]+|\[[\w:]+])(:\d+)?(/\S*)?", url.get_secret_value()):
            raise ValueError("write https://host/path/conda-forge")
        return url


def load_server_settings() -> ServerSettings:
    """Read the settings for installing the local database servers from the environment and `.env`.

    Raises:
        SettingsError: A variable is malformed. The message names the variable.
    """
    return _load_model(ServerSettings, None, "Correct the variable (docs/reference/settings.md).")


def load_watchdog_settings() -> WatchdogSettings:
    """Read the timeout for flow runs that make no progress from the environment and `.env`."""
    return _load_model(WatchdogSettings, None, "Correct the variable (docs/reference/settings.md).")


def load_region_settings(own: Settings, name: str, is_own: bool) -> RegionSettings | None:
    """Return the settings of the region `name`.

    If it is the local region (`is_own`), they are taken from `own`. Otherwise they are read from the file
    `.env.<name>`, and the result is None if that file does not exist.

    Raises:
        SettingsError: A setting is malformed. The message names the setting.
    """
    if is_own:
        values = {key: getattr(own, key) for key in RegionSettings.model_fields}
        with _building:
            return RegionSettings(_env_file=None, **values)  # type: ignore[call-arg]
    file = own.regions_dir / f"{ENV_FILE}.{name}"
    return _load_model(RegionSettings, file, f"Correct {file} (docs/optional/regions.md).") if file.exists() else None


def read_region_backup_key(own: Settings, name: str) -> SecretStr | None:
    """Read another region's backup encryption keys from the file `.env.<name>`. Return None if they are not set."""
    file = own.regions_dir / f"{ENV_FILE}.{name}"
    region = _load_model(_RegionKey, file, f"Correct {file} (docs/optional/regions.md).")
    assert isinstance(region, _RegionKey)
    return region.backup_key


def load_recovery_settings(env_file: Path | None = None, **defaults: str) -> RecoverySettings:
    """Read the settings that are needed to restore backups from the environment and `.env`.

    Raises:
        SettingsError: A variable is missing or malformed. The message names the variable.
    """
    hint = (
        "A restore needs the backup key and location (the recovery kit). Set TIERING_BACKUP_KEY. Also set either "
        "TIERING_BACKUP_DIR, or TIERING_BACKUP_BUCKET with TIERING_BACKUP_S3_* or TIERING_S3_*. See "
        "docs/reference/settings.md."
    )
    return _load_model(RecoverySettings, env_file, hint, **defaults)


def load_backup_location(file: Path, own: RecoverySettings) -> RegionSettings:
    """Read the settings of another backup location from a file in `.env` format, ignoring the environment.

    If the file omits the main S3 server or the backup bucket's name, those settings are taken from `own`.

    Raises:
        SettingsError: The file is missing or malformed, or does not set a backup location.
    """
    hint = "Pass a file in `.env` format that sets TIERING_BACKUP_DIR, TIERING_BACKUP_S3_URL or TIERING_BACKUP_BUCKET."
    if not file.is_file():
        raise SettingsError("read", str(file), "the path is not a file", hint)
    settings = _load_model(RegionSettings, file, f"Correct {file}.")
    if not (settings.backup_dir or settings.backup_s3_url or "backup_bucket" in settings.model_fields_set):
        raise SettingsError("read", str(file), "the file does not set a backup location", hint)
    lake = () if settings.s3_url else ("s3_url", "s3_access_key", "s3_secret_key", "s3_region")
    unset_fields = {*lake, "backup_bucket", "azure_connection_string"} - settings.model_fields_set
    if settings.backup_s3_url and is_azure(own.backup_bucket):  # a container's address is no name for a bucket
        unset_fields.discard("backup_bucket")
    return settings.model_copy(update={name: getattr(own, name) for name in unset_fields})


def load_settings(env_file: Path | None = None, **defaults: str) -> Settings:
    """Load Tiering's settings. Environment variables override `.env` (or `env_file`), which overrides `defaults`.

    Without TIERING_POLICIES, the policy file is that of `configured_policies`. The built-in policy is used only if the
    `.env` file exists, so a user who runs Tiering from the wrong directory cannot lose data to its retention periods.

    Raises:
        SettingsError: A variable is missing or malformed. The message names the variable.
    """
    hint = "Run `tiering up`, or set the variables (docs/reference/settings.md)."
    settings = _load_model(Settings, env_file, hint, **defaults)
    given = {f"TIERING_{name.upper()}" for name in settings.model_fields_set}
    if "TIERING_WARM_PG_URL" not in given:
        # The same object, so that both URLs follow a password that is rotated in `.env`.
        settings = settings.model_copy(update={"warm_pg_url": settings.hot_pg_url})
    if "TIERING_POLICIES" in given:
        return settings
    file = configured_policies(env_file)
    if file.is_absolute() and not ((env_file or ENV_FILE).exists() or DEPLOYED_POLICIES.exists()):
        file = DEPLOYED_POLICIES
    return settings.model_copy(update={"policies": file})


def with_lake(settings: Settings, lake: str) -> Settings:
    """Return `settings` as they will be once TIERING_LAKE has the value `lake`.

    Raises:
        SettingsError: The value is malformed, or contradicts another variable.
    """
    changed = _load_model(Settings, None, "Correct the address.", {"lake": lake})
    names = ("lake", "lake_bucket", "s3_url", "s3_region")
    return settings.model_copy(update={name: getattr(changed, name) for name in names})


def is_built_in_policy(file: Path) -> bool:
    """Return whether a file has the built-in policy, ignoring comments and blank lines."""
    return file.is_file() and digest_policy(file.read_bytes()) == digest_policy(BUILT_IN_POLICIES.read_bytes())


def configured_policies(env_file: Path | None = None, project: Path = Path()) -> Path:
    """Return the policy file, as docs/reference/policies.md#which-policy-file-is-used describes. It may not exist."""
    lines, exported = read_variables(env_file)
    if path := exported.get("TIERING_POLICIES") or lines.get("TIERING_POLICIES"):
        return project / path
    variables = lines | exported
    if recorded_file := find_recorded_policy(variables, project):
        return recorded_file
    deployed_file = project / DEPLOYED_POLICIES
    if deployed_file.exists() and not is_built_in_policy(deployed_file):
        return deployed_file
    # The built-in policy would create its tables in the user's own database.
    has_own_database = variables.get("TIERING_HOT_PG_URL") and not variables.get("TIERING_WARM_PG_URL")
    if has_own_database or (project / OWN_POLICIES).exists():
        return project / OWN_POLICIES
    return deployed_file if deployed_file.exists() else BUILT_IN_POLICIES


def export_policies(file: Path) -> None:
    """Make `file` the policy of this process and of the processes that it starts."""
    os.environ["TIERING_POLICIES"] = str(file)


def read_policies(file: Path) -> str:
    """Return the text of a policy file.

    Raises:
        PolicyError: The file is missing or unreadable, or is not UTF-8.
    """
    try:
        return read_text(file)
    except OSError as exc:
        hint = (
            "Set TIERING_POLICIES to the path of your policy file, or run from the project's directory. To draft a "
            "policy, run `tiering init TABLE --older-than 90d`."
        )
        if file == OWN_POLICIES and isinstance(exc, FileNotFoundError):
            hint = (
                "To draft a policy, run `tiering init TABLE --older-than 90d`. If you have one, run the command in the "
                "project's directory, or set TIERING_POLICIES to the file's path."
            )
        error = PolicyError("read policies", str(file), exc.strerror or "unreadable", hint)
        raise error.with_summary("The policy file cannot be read.") from exc
    except SettingsError as exc:
        raise PolicyError("read policies", str(file), exc.cause, exc.hint) from exc


def read_text(file: Path) -> str:
    """Read a UTF-8 text file, with or without a byte order mark.

    Raises:
        SettingsError: it is not UTF-8; the message names the likely encoding.
    """
    content = file.read_bytes()
    try:
        return content.decode("utf-8-sig")
    except UnicodeDecodeError as exc:
        is_utf16 = content[:2] in (b"\xff\xfe", b"\xfe\xff")
        line = content[: exc.start].count(b"\n") + 1
        cause = (
            "the file is encoded as UTF-16"
            if is_utf16
            else f"line {line} is not UTF-8; Windows editors often write GBK or cp1252"
        )
        raise SettingsError("read", str(file), cause, "Save the file as UTF-8, and try again.") from exc


def _load_model[AnySettings: (Settings, RecoverySettings, RegionSettings, ServerSettings, WatchdogSettings)](
    kind: type[AnySettings],
    env_file: Path | None,
    hint: str,
    overrides: dict[str, str] | None = None,
    /,
    **defaults: str,
) -> AnySettings:
    file = (env_file or ENV_FILE).expanduser()
    lines = shared_env_file(file, os.environ)
    variables = lines.read_all() | ({} if kind is RegionSettings else _exported_variables())
    blocks: dict[str, Any] = {
        key: read_block(name, variables[name], None if kind is RegionSettings else file)
        for key in kind.model_fields
        if prefect_api.is_reference(variables.get(name := f"TIERING_{key.upper()}", ""))
    }
    unset = {key: value for key, value in defaults.items() if f"TIERING_{key.upper()}" not in variables}
    try:
        return with_live_secrets(
            cast(AnySettings, _validate(kind, lines, **blocks | unset | (overrides or {}))), lines, os.environ
        )
    except ValidationError as exc:
        raise _invalid_settings_error(exc, hint) from None
    except UnicodeDecodeError:
        read_text(file)  # raises a clearer error
        raise


@lru_cache(maxsize=16)
def _validate(kind: type[BaseSettings], lines: EnvFile, **values: Any) -> BaseSettings:
    """Build and validate a settings object of the class `kind`, and cache the result.

    Every Prefect task loads the settings, and pydantic-settings would take longer than a small task itself.
    """
    with _building:
        kind.model_rebuild()
    return kind(_env_file=lines.file, **values)


def _exported_variables() -> dict[str, str]:
    return {name.upper(): os.environ[name] for name in os.environ if name.upper().startswith(("TIERING_", "PREFECT_"))}


def list_exported_credentials() -> list[str]:
    """List the exported variables with which drivers and SDKs log in or find their way. They do not read `.env`."""
    prefixes = ("AWS_", "AZURE_", "IDENTITY_", "MSI_", "KRB5", "PGBACKREST_", "PGSSL", "PGSERVICE", "PGPASS")
    names = {"PGUSER", "PGHOST", "PGHOSTADDR", "PGPORT", "PGDATABASE", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE"}
    names |= {"HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY", "SSL_CERT_FILE", "SSL_CERT_DIR"}
    exported = [name for name, value in os.environ.items() if value]
    return sorted(name for name in exported if name.startswith(prefixes) or name.upper() in names)


def is_instance_metadata_disabled() -> bool:
    """Return whether AWS_EC2_METADATA_DISABLED stops botocore from asking EC2 for the machine's credentials."""
    return os.environ.get("AWS_EC2_METADATA_DISABLED", "").lower() == "true"


def find_azure_login(account: str) -> azure.AzureLogin:
    """Return the credentials for a storage account from the variables of Azure's own tools, if they have any."""
    return azure.find_login(os.environ, account)


def read_ca_bundle() -> str:
    """Return the file of CA certificates that `AWS_CA_BUNDLE` names; empty if there is none."""
    return os.environ.get("AWS_CA_BUNDLE", "")


def read_variables(env_file: Path | None = None) -> tuple[dict[str, str], dict[str, str]]:
    """Return the variables of `.env`, and the TIERING_* and PREFECT_* variables of the environment, unvalidated."""
    return EnvFile(env_file or ENV_FILE).read_all(), _exported_variables()


def is_plain_setting(variable: str) -> bool:
    """Return whether `variable`, such as TIERING_S3_REGION, is a known Tiering setting that is not a secret."""
    field = (ServerSettings.model_fields | Settings.model_fields).get(variable.removeprefix("TIERING_").lower())
    return field is not None and "SecretStr" not in str(field.annotation)


def read_block(variable: str, reference: str, env_file: Path | None = None) -> str:
    """Return the value of the Prefect Secret block that a setting refers to as `{{ prefect.blocks.secret.NAME }}`.

    Raises:
        SettingsError: The reference is malformed, no Prefect server is configured, or the block does not exist.
        StoreUnavailable: The Prefect server is unreachable.
        AccessDenied: The Prefect server rejects the credentials.
    """
    match = prefect_api.BLOCK.fullmatch(reference.strip())
    if not match or is_plain_setting(variable):
        hint = "Write {{ prefect.blocks.secret.NAME }} as the whole value of a secret setting."
        raise SettingsError(
            "read settings", variable, "the variable refers to a Prefect block in a way that is not supported", hint
        )
    if (server := load_prefect_server(env_file)) is None:
        raise SettingsError(
            "read settings",
            variable,
            "the variable refers to a Secret block in Prefect, but no Prefect server is configured",
            "Set PREFECT_API_URL.",
        )
    with closing(server):
        value = server.read_secret(match[1])
    if value is None:
        hint = "Create the block in the Prefect UI under Blocks, or correct its name."
        raise SettingsError("read settings", variable, f"{server.address} has no Secret block {match[1]}", hint)
    return value


def load_prefect_server(env_file: Path | None = None) -> prefect_api.PrefectServer | None:
    """Find the Prefect server as Prefect does: in the environment, `.env`, prefect.toml, or the active profile."""
    lines, exported = read_variables(env_file)
    if prefect_api.is_embedded(lines) and exported.get(prefect_api.URL, "") not in ("", lines[prefect_api.URL]):
        lines = {}  # the embedded server's login and CA bundle are not for another server
    return prefect_api.find_server(lines | exported)


def require_prefect_server() -> prefect_api.PrefectServer:
    """Return a client for the configured Prefect server. Raises SettingsError if PREFECT_API_URL is not set."""
    if (server := load_prefect_server()) is None:
        hint = (
            "Set the variable in the environment, in `.env` or in Prefect's profile. To start a local Prefect server "
            "instead, run `tiering up`."
        )
        raise SettingsError("read settings", prefect_api.URL, "this variable is not set", hint)
    return server


def load_url(variable: str, env_file: Path | None = None) -> SecretStr:
    """Read a URL from the environment variable `variable`, or from `.env`.

    This keeps the URL's password off the command line, where other users could see it.

    Raises:
        SettingsError: The variable is not set.
    """
    url = os.environ.get(variable) or EnvFile(env_file or ENV_FILE).read(variable.upper(), "")
    if not url:
        raise SettingsError(
            "read",
            variable,
            "this variable is not set in the environment",
            f"Run `export {variable}=…` with the server's URL, and try again.",
        )
    return SecretStr(read_block(variable, url, env_file) if prefect_api.is_reference(url) else url)


def _describe_invalid_setting(path: tuple[int | str, ...], kind: str, message: str) -> str:
    # Only the validator of TIERING_LAKE concerns the whole model, and so has no path.
    name = f"TIERING_{path[0] if path else 'lake'}".upper()
    if name == "TIERING_S3_URL" and kind == "missing":
        name = f"TIERING_LAKE or {name}"
    return f"{name} ({message[:1].lower()}{message[1:]})"


def _invalid_settings_error(exc: ValidationError, hint: str) -> SettingsError:
    names = ", ".join(_describe_invalid_setting(err["loc"], err["type"], err["msg"]) for err in exc.errors())
    missing_fields = {err["loc"][0] for err in exc.errors() if err["type"] == "missing"}
    if "s3_url" in missing_fields:
        hint = LAKE_HINT if len(exc.errors()) == 1 else f"{hint} {LAKE_HINT}"
    if "hot_pg_url" in missing_fields:
        hint = f"{hint} {LEDGER_HINT}"
    is_missing = all(err["type"] == "missing" for err in exc.errors())
    summary = "Required settings are missing." if is_missing else "A setting has an invalid value."
    return SettingsError("read settings", names, "the values are missing or malformed", hint).with_summary(summary)
