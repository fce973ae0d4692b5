"""A login for a test's monitor, and requests that have it."""

import urllib.request

from pydantic import SecretStr

LOGIN = SecretStr("me:secret")
HEADERS = {"Authorization": "Basic bWU6c2VjcmV0"}


def read_page(url):
    with urllib.request.urlopen(urllib.request.Request(url, headers=HEADERS), timeout=600) as answer:
        return answer.read().decode()
