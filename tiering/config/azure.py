"""Choose the credentials for an Azure storage account from the settings and the environment. No request is sent."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from urllib.parse import urlsplit

CONNECTION_STRING = "AZURE_STORAGE_CONNECTION_STRING"
_EMULATOR_ACCOUNT = "devstoreaccount1"


@dataclass(frozen=True, slots=True)
class AzureLogin:
    """How to reach a storage account. Without a key or a SAS token, Microsoft Entra ID signs the requests.

    Attributes:
        url: The address of the account's blob service, if it is not the usual one.
        is_emulator: Whether the account is that of a local Azurite, with its published key.
    """

    account: str
    url: str = ""
    key: str = field(default="", repr=False)
    sas_token: str = field(default="", repr=False)
    is_emulator: bool = False


def parse_connection_string(text: str) -> AzureLogin:
    """Parse the connection string of a storage account.

    Raises:
        ValueError: The text is not a connection string. The message does not quote it.
    """
    fields = {}
    for part in text.split(";"):
        name, _, value = part.strip().partition("=")
        fields[name.lower()] = value
    if fields.get("usedevelopmentstorage", "").lower() == "true":
        return AzureLogin(_EMULATOR_ACCOUNT, is_emulator=True)
    url = fields.get("blobendpoint", "").rstrip("/")
    address = urlsplit(url)
    if url and (address.scheme not in ("http", "https") or not address.hostname or address.query or address.username):
        raise ValueError("write BlobEndpoint as https://host, and put a SAS token in SharedAccessSignature")
    account = fields.get("accountname") or address.path.strip("/")
    if not account and ".blob." in url:
        account = address.netloc.partition(".")[0]
    if not account:
        raise ValueError("write the account's connection string, such as AccountName=NAME;AccountKey=KEY")
    return AzureLogin(account, url, fields.get("accountkey", ""), fields.get("sharedaccesssignature", ""))


def find_login(environment: Mapping[str, str], account: str) -> AzureLogin:
    """Return the credentials for an account that the variables of Azure's own tools give.

    Those of another account are ignored, because the user's application may have set them for itself.

    Raises:
        ValueError: The variable with the connection string is malformed.
    """
    if text := environment.get(CONNECTION_STRING):
        login = parse_connection_string(text)
        if login.account == account:
            return login
    if account in (environment.get("AZURE_STORAGE_ACCOUNT"), environment.get("AZURE_STORAGE_ACCOUNT_NAME")):
        key = environment.get("AZURE_STORAGE_KEY") or environment.get("AZURE_STORAGE_ACCOUNT_KEY", "")
        return AzureLogin(account, key=key, sas_token=environment.get("AZURE_STORAGE_SAS_TOKEN", ""))
    return AzureLogin(account)
