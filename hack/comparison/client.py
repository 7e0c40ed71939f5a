"""Sends requests to one API server."""

import argparse
import http.client
import json
import secrets
import ssl
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple
from urllib.parse import urlsplit

JSON = "application/json"
PROTOBUF = "application/vnd.kubernetes.protobuf"
MERGE_PATCH = "application/merge-patch+json"
STRATEGIC_PATCH = "application/strategic-merge-patch+json"
JSON_PATCH = "application/json-patch+json"
APPLY_PATCH = "application/apply-patch+yaml"

# Names contain RUN, which the servers see as RUN_ID, so that several runs can use one server. Both have the same length, because
# protobuf messages contain the lengths of their strings.
RUN = "comparison"
RUN_ID = f"run{secrets.token_hex(4)}"[: len(RUN)]
TIMEOUT_SECONDS = 180


class Response(NamedTuple):
    code: int
    content: bytes

    @property
    def is_accepted(self) -> bool:
        return self.code < 300

    def json(self) -> Any:
        try:
            return json.loads(self.content)
        except ValueError:
            return {"message": self.content.decode(errors="replace")}


def loopback_url(text: str) -> str:
    """Refuses other machines, because the client does not verify certificates."""
    url = urlsplit(text)
    if url.scheme not in ("http", "https") or url.hostname not in ("127.0.0.1", "::1", "localhost"):
        raise argparse.ArgumentTypeError("use a server on this machine, such as https://127.0.0.1:6443")
    return text


def wait_until(description: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"waited {TIMEOUT_SECONDS} seconds until {description}")
        time.sleep(0.2)


class ApiClient:
    """One connection, for one thread."""

    # Servers close idle connections, and a write cannot be repeated safely, so the client closes its connection earlier.
    MAX_IDLE_SECONDS = 5

    def __init__(self, url: str, token: str) -> None:
        self.url, self.token, self.last_use = url, token, 0.0
        address = urlsplit(url)
        self.connection = http.client.HTTPConnection(address.netloc, timeout=TIMEOUT_SECONDS)
        if address.scheme == "https":
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            self.connection = http.client.HTTPSConnection(address.netloc, timeout=TIMEOUT_SECONDS, context=context)

    def send(self, method: str, path: str, body: Any = None, content_type: str = JSON, accept: str = JSON) -> Response:
        if body is not None:
            # Upstream compares embedded JSON as text, and writes it in this form after a patch.
            body = body if isinstance(body, bytes) else json.dumps(body, separators=(",", ":"), sort_keys=True).encode()
            body = body.replace(RUN.encode(), RUN_ID.encode())
        # The user agent is the name of the field manager, unless a request names one.
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": content_type, "Accept": accept}
        headers["User-Agent"] = "editor"
        if time.monotonic() - self.last_use > self.MAX_IDLE_SECONDS:
            self.connection.close()
        self.connection.request(method, path.replace(RUN, RUN_ID), body, headers)
        response = self.connection.getresponse()
        content = response.read().replace(RUN_ID.encode(), RUN.encode())
        self.last_use = time.monotonic()
        # A server may close the connection without notice if it has not read the body.
        if response.status in (404, 405, 415):
            self.connection.close()
        return Response(response.status, content)

    def watch(self, path: str) -> Iterator[Any]:
        """Yields the events of a watch until the server ends it, and none if the server refuses the watch."""
        self.connection.close()
        self.connection.timeout = None
        self.connection.request("GET", path, headers={"Authorization": f"Bearer {self.token}"})
        response = self.connection.getresponse()
        if response.status == 200:
            yield from map(json.loads, response)

    def require(self, method: str, path: str, body: Any = None) -> Any:
        """Sends a request that prepares the comparison. Exits if the request fails."""
        response = self.send(method, path, body)
        if not response.is_accepted:
            sys.exit(f"{method} {self.url}{path}: {response.code} {response.json().get('message')}")
        return response.json()
