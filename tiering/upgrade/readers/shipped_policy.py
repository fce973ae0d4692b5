"""Find the policy file that releases up to 0.9 chose for an installation without TIERING_POLICIES.

They ignored `policies.yaml` if TIERING_WARM_PG_URL or TIERING_SHIPPED_POLICY was set. Without the latter, they replaced
the unedited built-in policy with that of 0.3. upgrade/policy_file.py makes their choice permanent.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path

from tiering.errors import SettingsError
from tiering.launch import PROJECT
from tiering.model.policy_files import DEPLOYED_POLICIES, OWN_POLICIES, digest_policy

RELEASE_VARIABLE = "TIERING_SHIPPED_POLICY"
LEDGER_MARK = "has_earlier_policy_search"
"""The row of `tiering.setting` that only a ledger from one of those releases has."""

POLICY_OF_0_3 = Path(__file__).with_name("policies-0.3.yaml")
DIGESTS = {
    "0.3": "e257a6b9a9b2dc9f3e652d792675c3a9ef2284a01d463f79ed315f3925bfcebc",
    "0.4": "6b506aa169733a9a1347db2fec752a14566fc8e8e9261178d8ec6e51421c98ac",
    "0.8": "466d76420e3ef60dd9a988445f97743b4ffddbc301885396010d79617ae29eec",
    "0.10": "60e78cacaf08624321793e30fd3a845dda611eaa7fd5003b69087ef4d614b45e",
}
"""The built-in policies, by the first release that had each. That of 0.10 only adds the key `late`."""

_BUILT_IN = Path(PROJECT, DEPLOYED_POLICIES)
_REPLACED_FILES = (_BUILT_IN, Path("/app", DEPLOYED_POLICIES))
"""The files that an upgrade overwrites: in the project and in the Docker image."""


def is_released_policy(file: Path) -> bool:
    """Return whether a file has the built-in policy of a release, ignoring comments and blank lines."""
    return file.is_file() and digest_policy(file.read_bytes()) in DIGESTS.values()


def find_earlier_policy(variables: Mapping[str, str], project: Path) -> Path:
    """Return the policy file that release 0.9 would use with these variables, if TIERING_POLICIES is not among them."""
    file = project / DEPLOYED_POLICIES
    if file.exists() and not is_released_policy(file):
        return file
    has_database = bool(variables.get("TIERING_HOT_PG_URL"))
    release = variables.get(RELEASE_VARIABLE)
    if has_database and not (release or variables.get("TIERING_WARM_PG_URL")):
        return project / OWN_POLICIES
    if not file.exists():
        file = _BUILT_IN
    uses_0_3 = release == "0.3" or (has_database and not release)
    if uses_0_3 and file.resolve() in map(Path.resolve, _REPLACED_FILES) and is_released_policy(file):
        return POLICY_OF_0_3
    return file


def find_recorded_policy(variables: Mapping[str, str], project: Path) -> Path | None:
    """Return the policy file of an installation whose variables show that it is from an earlier release, or None."""
    return find_earlier_policy(variables, project) if variables.get(RELEASE_VARIABLE) else None


def require_same_policy(variables: Mapping[str, str], file: Path, has_ledger_setting: Callable[[str], bool]) -> None:
    """Raise SettingsError if `file` is only the policy because of an upgrade. The ledger is asked only in doubt."""
    if variables.get("TIERING_POLICIES"):
        return
    earlier_file = find_earlier_policy(variables, Path())
    if earlier_file.resolve() == file.resolve() or not has_ledger_setting(LEDGER_MARK):
        return
    cause = f"before the upgrade, these settings selected the policy {earlier_file}, and now they would select {file}"
    hint = (
        "To keep the earlier policy, run `tiering install` in the project directory, or set TIERING_POLICIES to its "
        f"path. In containers, add {RELEASE_VARIABLE}=0.3 to `.env` instead."
    )
    raise SettingsError("choose", "the policy file", cause, hint)
