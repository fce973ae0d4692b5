"""Notifications reach a local webhook, mail server and Slack receiver; failed channels are reported."""

from __future__ import annotations

import json
import logging
import socketserver

import pytest
from apprise.plugins.slack import NotifySlack
from pydantic import SecretStr

from tests.support.servers.receivers import http_receiver, mail_receiver
from tiering.recovery.notify import Delivery, Notice, send_notification, send_to_channels

GOOD = Notice("tier-1 drill passed", "RTO 00:41 of 15:00, RPO 1 s of 60 s", is_good=True)
CANARY = "canary-5b1f9e"


def test_a_webhook_and_a_mail_arrive_with_title_body_and_kind() -> None:
    with http_receiver() as (http, posts), mail_receiver() as (smtp, mails):
        urls = f"json://127.0.0.1:{http}/hook\nmailto://127.0.0.1:{smtp}?from=drill@example.org&to=ops@example.org"
        deliveries = send_notification(SecretStr(urls + "&mode=insecure"), GOOD)
    assert deliveries == (Delivery("log"), Delivery("json"), Delivery("mailto"))
    assert (posts[0]["title"], posts[0]["message"], posts[0]["type"]) == (GOOD.title, GOOD.body, "success")
    assert "tier-1 drill passed" in mails[0]
    assert "ops@example.org" in mails[0]


def test_slack_receives_its_own_format() -> None:
    with http_receiver() as (port, posts):

        class LocalSlack(NotifySlack):
            """Slack's webhook, at another address."""

            webhook_url = f"http://127.0.0.1:{port}/services"

        slack = LocalSlack(
            token_a="T1JJ3T3L2", token_b="A1BRTD4JD", token_c="TIiajkdnlazkcOXrIdevi7FQ", targets=["#ops"]
        )
        failed = Notice("tier-1 drill FAILED", "redis: 0 keys", is_good=False)
        assert send_to_channels([("slack", slack)], failed) == (Delivery("slack"),)
    assert posts[0]["channel"] == "#ops"
    assert "tier-1 drill FAILED" in json.dumps(posts[0])


def test_failed_channels_are_reported_and_do_not_stop_the_others(caplog: pytest.LogCaptureFixture) -> None:
    with socketserver.TCPServer(("127.0.0.1", 0), socketserver.BaseRequestHandler) as closed:
        dead = closed.server_address[1]
    with http_receiver() as (port, posts), http_receiver(500) as (refusing, _), caplog.at_level(logging.DEBUG):
        urls = [
            f"json://127.0.0.1:{dead}/{CANARY}",
            f"json://user:{CANARY}@127.0.0.1:{refusing}/",
            f"nonsense://{CANARY}",
        ]
        deliveries = send_notification(SecretStr(" ".join([*urls, f"json://127.0.0.1:{port}"])), GOOD)
    assert [one.channel for one in deliveries] == ["log", "json", "json", "nonsense", "json"]
    assert [bool(one.problem) for one in deliveries] == [False, True, True, True, False]
    assert len(posts) == 1
    assert CANARY not in repr(deliveries) + caplog.text


def test_notice_is_logged_without_channels(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.INFO):
        assert send_notification(None, GOOD) == (Delivery("log"),)
    assert "RTO 00:41" in caplog.text
