"""Settings: the only reader of the environment (and of `.env`). Build one where work starts; pass it on.

Does not: open a connection. `stores/opening.py` takes a `Settings` apart and hands each store its share.
"""

from __future__ import annotations

import os
import re
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Annotated, TypeVar

from dotenv import dotenv_values
from pydantic import AfterValidator, Field, SecretStr, ValidationError, field_validator
from pydantic_settings import BaseSettings, SettingsConfigDict
from pydantic_settings import PydanticBaseSettingsSource as Source

from tiering.errors import PolicyError, SettingsError
from tiering.launch import PROJECT
from tiering.model.operators import OF_POSTGRES, OF_REDIS, parse_operator
from tiering.model.secret import LiveSecret

ENV_FILE = Path(".env")

OfPostgres = Annotated[str, AfterValidator(lambda text: text and parse_operator(text, OF_POSTGRES).text)]
OfRedis = Annotated[str, AfterValidator(lambda text: text and parse_operator(text, OF_REDIS).text)]


class Settings(BaseSettings):
    """Where the stores are and how hard to work them. Every field is `TIERING_<NAME>` in the environment.

    URLs may carry a password, so they are secret; `str()` of a Settings shows none of them.
    """

    model_config = SettingsConfigDict(env_prefix="TIERING_", env_file=".env", extra="ignore", frozen=True)

    hot_pg_url: SecretStr = Field(description="postgresql://user:password@host:port/database of the hot tables")
    warm_pg_url: SecretStr = Field(description="same, of the warm tables, the ledger and the Iceberg catalog")
    hot_mongo_url: SecretStr | None = None
    warm_mongo_url: SecretStr | None = None
    redis_url: SecretStr | None = None
    platform_url: SecretStr | None = Field(
        default=None, description="mongodb://user:password@host:port/database of TradingAgents-CN, for the flow `adopt`"
    )
    s3_url: str = Field(description="http(s)://host:port of the object store; credentials apart")
    s3_access_key: SecretStr = Field(default=SecretStr(""), description="none: AWS's own variables, profile or role")
    s3_secret_key: SecretStr = SecretStr("")
    s3_region: str = "us-east-1"
    lake_bucket: str = "tiering-lake"
    backup_bucket: str = "tiering-backup"
    backup_key: SecretStr | None = Field(
        default=None, description="32 bytes in base64 that seal the backups; older ones behind it, parted by commas"
    )
    files_bucket: str = "tiering-files"
    notify_urls: SecretStr | None = Field(
        default=None,
        description="who is told of drills and alarms: Apprise URLs (json://, mailto://, slack://), blanks between",
    )
    evidence_key: SecretStr | None = Field(
        default=None, description="32 bytes in base64 that sign the evidence of drills; default: made from backup_key"
    )
    policies: Path = Path("deployments/policies.yaml")
    app_data_dir: Path | None = Field(default=None, description="files of the application that are backed up")
    scratch_dir: Path | None = Field(default=None, description="for files being written; default: the system's")
    journal_dir: Path = Field(
        default=Path(".tiering-journal"),
        description="where an access client keeps buffered writes until their database has them: a disk that lasts",
    )
    warming_bytes_max: int = Field(
        default=256 << 20,
        ge=0,
        description="what one warming of the cache may add to Redis; less where it has less room",
    )
    monitor_listen: str = Field(default="127.0.0.1:9464", description="where the monitor shows its page")
    monitor_login: SecretStr | None = Field(
        default=None, description="user:password for the monitor's page; none: whoever reaches the port may read it"
    )
    monitor_url: str | None = Field(
        default=None, description="http://host:port of a monitor that the flow `log-gaps` is to look after"
    )
    monitor_file: Path | None = Field(
        default=None, description="keeps the monitor's last day over a restart; none: its pictures begin anew"
    )
    region: str | None = Field(default=None, description="which of the policy's `regions:` this is; none: the primary")
    regions_dir: Path = Field(default=Path("."), description="where `.env.<region>` says what the other regions have")
    witness_bucket: str = Field(default="tiering-witness", description="in the witness region: who may be primary")
    hot_patroni_url: SecretStr | None = Field(default=None, description="http://user:password@host:8008, for failovers")
    warm_patroni_url: SecretStr | None = Field(
        default=None, description="same, where warm tables have their own server"
    )
    hot_pg_operator: OfPostgres | None = Field(default=None, description="the CloudNativePG or Aurora that runs it")
    warm_pg_operator: OfPostgres | None = Field(default=None, description="same, for a server of the warm tables")
    redis_operator: OfRedis | None = Field(default=None, description="the RedisCluster or ElastiCache that runs it")
    traces: bool = Field(default=False, description="an access client makes OpenTelemetry spans of its calls")
    fan_out: int = Field(default=2, ge=1, le=64, description="units worked on at once in one flow run")
    dask_scheduler: str | None = Field(
        default=None, description="tcp://host:port: fan out over Dask instead of threads"
    )

    @field_validator("redis_url")
    @classmethod
    def _check_redis_url(cls, url: SecretStr | None) -> SecretStr | None:
        scheme = url.get_secret_value().partition(":")[0] if url else "redis"
        if "sentinel" in scheme:
            raise ValueError("sentinels are not asked: name the primary, or what leads to it wherever it is")
        if scheme not in ("redis", "rediss", "unix"):
            raise ValueError("write redis://:password@host:port/0")
        return url

    @property
    def is_one_database(self) -> bool:
        """Hot and warm tables share a database: a hand-over then costs no copy."""
        return self.hot_pg_url.get_secret_value() == self.warm_pg_url.get_secret_value()


class RecoverySettings(BaseSettings):
    """What a drill or a recovery needs and may have: bucket and key of the backups, and nothing of the primary."""

    model_config = SettingsConfigDict(env_prefix="TIERING_", env_file=".env", extra="ignore", frozen=True)

    s3_url: str = Field(description="http(s)://host:port of the object store that holds the backups")
    s3_access_key: SecretStr = Field(default=SecretStr(""), description="none: AWS's own variables, profile or role")
    s3_secret_key: SecretStr = SecretStr("")
    s3_region: str = "us-east-1"
    backup_bucket: str = "tiering-backup"
    backup_key: SecretStr = Field(description="32 bytes in base64 that seal the backups, from their escrow")
    evidence_key: SecretStr | None = None
    notify_urls: SecretStr | None = None
    scratch_dir: Path | None = None


class RegionSettings(BaseSettings):
    """Where the stores of one region are: what it has, and no more. A region may have a bucket alone."""

    model_config = SettingsConfigDict(env_prefix="TIERING_", extra="ignore", frozen=True)

    hot_pg_url: SecretStr | None = None
    warm_pg_url: SecretStr | None = None
    hot_patroni_url: SecretStr | None = None
    warm_patroni_url: SecretStr | None = None
    hot_pg_operator: OfPostgres | None = None
    warm_pg_operator: OfPostgres | None = None
    redis_operator: OfRedis | None = None
    hot_mongo_url: SecretStr | None = None
    warm_mongo_url: SecretStr | None = None
    redis_url: SecretStr | None = None
    s3_url: str | None = None
    s3_access_key: SecretStr = SecretStr("")
    s3_secret_key: SecretStr = SecretStr("")
    s3_region: str = "us-east-1"
    lake_bucket: str = "tiering-lake"
    backup_bucket: str = "tiering-backup"
    files_bucket: str = "tiering-files"
    witness_bucket: str = "tiering-witness"

    @classmethod
    def settings_customise_sources(
        cls, settings_cls: type[BaseSettings], init_settings: Source, env_settings: Source, dotenv_settings: Source,
        file_secret_settings: Source,
    ) -> tuple[Source, ...]:  # fmt: skip
        """Leave the environment out: it tells of this region, and would pass for the other one."""
        return init_settings, dotenv_settings


class ServerSettings(BaseSettings):
    """Where the embedded servers' programs come from, and where they are installed."""

    model_config = SettingsConfigDict(env_prefix="TIERING_", extra="ignore", frozen=True, env_ignore_empty=True)

    servers_dir: Path | None = Field(default=None, description="the cache; default: ~/.cache/tiering/servers")
    servers_mirror: SecretStr | None = Field(default=None, description="the URL of a mirror of conda-forge")
    servers_archives: Path | None = Field(default=None, description="install from this folder, without network")
    servers_lock: Path | None = Field(default=None, description="a lock file to use instead of the shipped one")
    servers_prefer_path: bool = Field(default=False, description="new data and scratch servers run on PATH's programs")
    servers_timeout_seconds: int = Field(default=30, ge=1, description="how long a download may receive nothing")
    xdg_cache_home: Path | None = Field(default=None, validation_alias="XDG_CACHE_HOME")

    @field_validator("servers_mirror")
    @classmethod
    def _check_mirror(cls, url: SecretStr | None) -> SecretStr | None:
        if url and not re.fullmatch(r"https?://([^/@\s]+@)?([\w.-]+|\[[\w:]+])(:\d+)?(/\S*)?", url.get_secret_value()):
            raise ValueError("write https://host/path/conda-forge")
        return url


AnySettings = TypeVar("AnySettings", Settings, RecoverySettings, RegionSettings, ServerSettings)


def load_server_settings() -> ServerSettings:
    """Read the installer's settings from the environment, then `.env`.

    Raises:
        SettingsError: a variable is malformed; the message names it.
    """
    return _load(ServerSettings, None, "Correct the variable (docs/reference/settings.md).")


def load_region_settings(own: Settings, name: str, is_own: bool) -> RegionSettings | None:
    """Read where a region's stores are: this one's are in `own`, another one's in `.env.<name>`; None: nobody said.

    Raises:
        SettingsError: a line is malformed; the message names it.
    """
    if is_own:
        shared = {key: getattr(own, key) for key in RegionSettings.model_fields}
        return RegionSettings(_env_file=None, **shared)  # type: ignore[call-arg]
    file = own.regions_dir / f"{ENV_FILE}.{name}"
    return _load(RegionSettings, file, f"Correct {file} (docs/guides/regions.md).") if file.exists() else None


def load_recovery_settings(env_file: Path | None = None) -> RecoverySettings:
    """Read what a recovery needs, as `load_settings` does.

    Raises:
        SettingsError: a variable is missing or malformed; the message names it.
    """
    return _load(
        RecoverySettings, env_file, "Set the TIERING_S3_*, TIERING_BACKUP_BUCKET and TIERING_BACKUP_KEY of the kit."
    )


def load_settings(env_file: Path | None = None) -> Settings:
    """Read the environment, then `.env` (or `env_file`).

    Where `.env` stands and no policy file does, the one that comes along is in force. Elsewhere nothing is assumed:
    whoever keeps a file of his own, and is in another directory for once, must not lose data by our ages.

    Raises:
        SettingsError: a variable is missing or malformed; the message names it.
    """
    found = _load(Settings, env_file, "Run `tiering up`, or set the variables (docs/reference/settings.md).")
    if "policies" in found.model_fields_set or not (env_file or ENV_FILE).exists():
        return found
    return found.model_copy(update={"policies": find_policies()})


def find_policies() -> Path:
    """Name the policy file of this directory, or the one that comes along."""
    default: Path = Settings.model_fields["policies"].default
    return default if default.exists() else Path(PROJECT, default)


def read_policies(file: Path) -> str:
    """Read a policy file.

    Raises:
        PolicyError: it is not there, or no UTF-8.
    """
    try:
        return read_text(file)
    except OSError as exc:
        hint = f"Set TIERING_POLICIES, or run from the project's directory. To begin with, copy {find_policies()}."
        raise PolicyError("read policies", str(file), exc.strerror or "unreadable", hint) from exc
    except SettingsError as exc:
        raise PolicyError("read policies", str(file), exc.cause, exc.hint) from exc


def read_text(file: Path) -> str:
    """Read a file that a person may have saved with any editor.

    Raises:
        SettingsError: it is no UTF-8; the message says what it seems to be.
    """
    content = file.read_bytes()
    try:
        return content.decode("utf-8-sig")
    except UnicodeDecodeError as exc:
        is_utf16 = content[:2] in (b"\xff\xfe", b"\xfe\xff")
        line = content[: exc.start].count(b"\n") + 1
        cause = "it is UTF-16" if is_utf16 else f"line {line} is not UTF-8; an editor of Windows writes GBK or cp1252"
        raise SettingsError("read", str(file), cause, "Save it as UTF-8, then run again.") from exc


@dataclass
class _Lines:
    """The lines of `.env`, read again when the file is another one. One that cannot be read changes nothing."""

    file: Path
    values: dict[str, str] = field(default_factory=dict, repr=False)
    seen: tuple[int, int] = (0, 0)

    def read(self, name: str, before: str) -> str:
        """Return today's value of a variable; `before` where the file has none."""
        try:
            found = self.file.stat()
            if self.seen != (now := (found.st_ino, found.st_mtime_ns)):
                lines = dotenv_values(self.file, encoding="utf-8")
                self.values = {key.upper(): value for key, value in lines.items() if value}
                self.seen = now
        except (OSError, UnicodeDecodeError):
            pass
        return self.values.get(name, before)


def _live(found: AnySettings, file: Path) -> AnySettings:
    """Let secrets that stand in `.env` follow it: they can be changed while this program runs."""
    given, lines = {name.upper() for name in os.environ}, _Lines(file.absolute())
    changed: dict[str, SecretStr] = {}
    for key in found.model_fields_set:
        value, name = getattr(found, key), f"TIERING_{key.upper()}"
        if isinstance(value, SecretStr) and name not in given:
            changed[key] = LiveSecret(partial(lines.read, name, value.get_secret_value()))
    return found.model_copy(update=changed)


def _load(kind: type[AnySettings], env_file: Path | None, hint: str) -> AnySettings:
    file = env_file or ENV_FILE
    try:
        return _live(kind(_env_file=file), file)  # type: ignore[call-arg]
    except ValidationError as exc:
        raise _missing(exc, hint) from None
    except UnicodeDecodeError:
        read_text(file)  # says what is wrong with it
        raise


def load_url(variable: str) -> SecretStr:
    """Read a URL from an environment variable: on a command line everybody would see its password.

    Raises:
        SettingsError: it is not set.
    """
    found = os.environ.get(variable)
    if not found:
        raise SettingsError("read", variable, "not set in the environment", f"export {variable}=…, then run again.")
    return SecretStr(found)


def _missing(exc: ValidationError, hint: str) -> SettingsError:
    names = ", ".join("TIERING_" + str(err["loc"][0]).upper() + f" ({err['msg'].lower()})" for err in exc.errors())
    return SettingsError("read settings", names, "missing or malformed", hint)
