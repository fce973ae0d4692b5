"""Send notifications to the log and to the configured Apprise channels, such as webhooks, email and Slack.

Each channel is tried independently, with a timeout. A channel's failure is returned as a result, and never raises an
exception.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from urllib.parse import urlsplit

import apprise
from pydantic import SecretStr

from tiering.model.text import lines, one_line
from tiering.process.manual import resolve_citations

log = logging.getLogger(__name__)

SECONDS_MAX = 20.0
CONNECT_SECONDS = 5
READ_SECONDS = 10


@dataclass(frozen=True, slots=True)
class Notice:
    """A notification for an operator.

    Attributes:
        title: A one-line summary.
        body: The message, as plain text without secrets.
        is_good: Whether this is good news that needs no action.
    """

    title: str
    body: str
    is_good: bool


@dataclass(frozen=True, slots=True)
class Delivery:
    """The result of sending a notification to one channel.

    `channel` is the channel's URL scheme, and never its address. `problem` says why sending failed, or is "" on
    success.
    """

    channel: str
    problem: str = ""


def send_notification(urls: SecretStr | None, notice: Notice) -> tuple[Delivery, ...]:
    """Send a notice to every channel.

    `urls` are Apprise URLs separated by whitespace, such as `json://host/path`, `mailto://user:password@host?to=…` or
    `slack://…`; see https://appriseit.com/services/.
    """
    log.log(logging.INFO if notice.is_good else logging.ERROR, "%s: %s", notice.title, " ".join(notice.body.split()))
    url_list = urls.get_secret_value().split() if urls else []
    return (Delivery("log"), *send_to_channels(((_url_scheme(url), _open_channel(url)) for url in url_list), notice))


def send_to_url(url: SecretStr, notice: Notice) -> Delivery:
    """Send a notice to one channel, and not to the log."""
    text = url.get_secret_value()
    return send_to_channels([(_url_scheme(text), _open_channel(text))], notice)[0]


def send_to_channels(channels: Iterable[tuple[str, apprise.NotifyBase | None]], notice: Notice) -> tuple[Delivery, ...]:
    """Send a notice to open channels in parallel, waiting at most `SECONDS_MAX` for each."""
    # Apprise's debug lines contain URLs, and so tokens.
    logging.getLogger("apprise").setLevel(logging.CRITICAL)
    channel_list = list(channels)
    if not channel_list:
        return ()
    kind = apprise.NotifyType.SUCCESS if notice.is_good else apprise.NotifyType.FAILURE
    title = one_line(notice.title)
    body = lines(resolve_citations(notice.body))

    # A `with` block would wait for a channel that hangs.
    pool = ThreadPoolExecutor(len(channel_list), "notify")
    futures = [
        pool.submit(channel.notify, body=body, title=title, notify_type=kind) if channel else None
        for _, channel in channel_list
    ]

    deliveries = []
    for (name, _), future in zip(channel_list, futures, strict=True):
        if future is None:
            deliveries.append(Delivery(name, "its URL is invalid; see https://appriseit.com/services/"))
            continue
        try:
            failure = future.exception(timeout=SECONDS_MAX)
            if failure:
                # Only the type is reported, because the message could contain the channel's URL.
                problem = type(failure).__name__
            elif future.result():
                problem = ""
            else:
                problem = "refused or unreachable"
        except TimeoutError:
            problem = f"no response within {SECONDS_MAX:.0f} s"
        deliveries.append(Delivery(name, problem))
    pool.shutdown(wait=False, cancel_futures=True)
    for delivery in deliveries:
        if delivery.problem:
            log.warning("notification by %s failed: %s", delivery.channel, delivery.problem)
    return tuple(deliveries)


def _url_scheme(url: str) -> str:
    try:
        return urlsplit(url).scheme or "unknown"
    except ValueError:
        return "unknown"


def _open_channel(url: str) -> apprise.NotifyBase | None:
    # Force plain text; otherwise values from the data would be interpreted as HTML or chat markup.
    full_url = url + ("&" if "?" in url else "?") + f"cto={CONNECT_SECONDS}&rto={READ_SECONDS}&format=text"
    return apprise.Apprise.instantiate(full_url, suppress_exceptions=True)
