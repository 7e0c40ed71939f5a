"""The applications behind the proxies, and a sign-in service for forwardAuth."""

import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from queue import SimpleQueue
from typing import Any, NamedTuple

from ingress_comparison.objects import UNUSED_APPLICATION

APPLICATIONS = range(UNUSED_APPLICATION + 1)
FIRST_APPLICATION_PORT = 9000
SIGN_IN_PORT = 8999
PUBLIC_PREFIX = "/public/"
SESSION_COOKIE = "session=alice"


class ReceivedRequest(NamedTuple):
    application: int
    target: str
    # The names are in lower case.
    headers: list[tuple[str, str]]

    def values_of(self, name: str) -> list[str]:
        return [value for key, value in self.headers if key == name.lower()]


class MockHandler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def log_message(self, format: str, *args: Any) -> None:
        pass

    def answer(self) -> tuple[int, dict[str, str]]:
        raise NotImplementedError

    def do_GET(self) -> None:
        if self.headers["Transfer-Encoding"]:
            # All requests have an empty body, which consists of the last chunk and an empty line.
            self.rfile.read(len("0\r\n\r\n"))
        status, headers = self.answer()
        self.send_response(status)
        for name, value in (headers | {"Content-Length": "0"}).items():
            self.send_header(name, value)
        self.end_headers()

    do_POST = do_OPTIONS = do_GET


class SignInHandler(MockHandler):
    """Like oauth2-proxy with --skip-auth-route, it compares the path as the proxy has sent it."""

    def answer(self) -> tuple[int, dict[str, str]]:
        if self.headers["Cookie"] == SESSION_COOKIE:
            return 200, {"Remote-User": "alice"}
        if self.headers.get("X-Forwarded-Uri", "").startswith(PUBLIC_PREFIX):
            return 200, {}
        return (302, {"Location": "https://sign-in.test/"}) if self.path == "/redirect" else (401, {})


def serve_in_background(address: str, port: int, handler: type[MockHandler]) -> None:
    threading.Thread(target=ThreadingHTTPServer((address, port), handler).serve_forever, daemon=True).start()


def start_applications(address: str) -> SimpleQueue[ReceivedRequest]:
    """Each application puts a request into the queue before it answers."""
    received: SimpleQueue[ReceivedRequest] = SimpleQueue()

    class ApplicationHandler(MockHandler):
        def answer(self) -> tuple[int, dict[str, str]]:
            application = self.connection.getsockname()[1] - FIRST_APPLICATION_PORT
            headers = [(name.lower(), value) for name, value in self.headers.items()]
            # In `self.path`, Python has merged the leading slashes.
            received.put(ReceivedRequest(application, self.requestline.split(" ")[1], headers))
            return 200, {}

    for application in APPLICATIONS:
        serve_in_background(address, FIRST_APPLICATION_PORT + application, ApplicationHandler)
    serve_in_background(address, SIGN_IN_PORT, SignInHandler)
    return received
