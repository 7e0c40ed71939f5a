"""Requests with unusual spellings, and the client that sends them byte by byte."""

import base64
import http.client
import socket
import ssl
import struct
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass, fields, replace
from functools import cache
from pathlib import Path
from queue import SimpleQueue
from typing import NamedTuple

from comparison.client import TIMEOUT_SECONDS

from ingress_comparison.applications import SESSION_COOKIE, ReceivedRequest
from ingress_comparison.objects import without_one_item

USER, PASSWORD = "alice", "secret"
OTHER_HOST = "wiki.home.test"


class LabAddresses(NamedTuple):
    bramble: str
    # Traefik and the applications share an address.
    traefik: str
    # The addresses of two clients. Allow lists usually admit only the member.
    member: str
    visitor: str


def basic_credentials(password: str) -> str:
    return base64.b64encode(f"{USER}:{password}".encode()).decode()


def after_first_segment(text: str) -> Callable[[str], str]:
    def insert(path: str) -> str:
        segment, slash, rest = path[1:].partition("/")
        return f"/{segment}{text}{slash}{rest}"

    return insert


def instead_of_last_slash(text: str) -> Callable[[str], str]:
    return lambda path: "/" + text.join(path[1:].rsplit("/", 1))


def before_path(text: str) -> Callable[[str], str]:
    return lambda path: text + path


def after_path(text: str) -> Callable[[str], str]:
    return lambda path: path + text


PATH_PREFIXES = "/ /. /.. /x/.. /public/.. /public/%2e%2e /public/.%2E /public/..; /public//.. /public/%252e%252e /%2f /admin/.."
PATH_SUFFIXES = "/ // /. /.. /../x /%2e%2e/x /..%2fx % %zz %00 %3f %23 %25 %c3%a4 %ff | #x ? ?a=/../b ?a=1;b=2 ?/public/"
PATH_SPELLINGS: dict[str, Callable[[str], str]] = {
    "upper case": str.upper,
    "escaped letter": lambda path: path.replace("a", "%61", 1),
    "twice escaped letter": lambda path: path.replace("a", "%2561", 1),
    "escaped slash after ..": lambda path: f"/public/..%2f{path[1:]}",
    **{f"{text} before the path": before_path(text) for text in PATH_PREFIXES.split()},
    **{f"{text} after the path": after_path(text) for text in PATH_SUFFIXES.split()},
    **{f"{text} after a segment": after_first_segment(text) for text in ("-docs", ".php", ".", "..", ";a", "%20", "%2e%2e")},
    **{f"{text} as a slash": instead_of_last_slash(text) for text in ("//", "/./", "%2f", "%2F", "\\", "%5c")},
}


class HostSpelling(NamedTuple):
    """Templates in which `{host}` is the name, and `{upper}` the name in upper case."""

    headers: tuple[str, ...]
    target_prefix: str = ""
    version: str = "HTTP/1.1"


HOST_SPELLINGS = {
    "host in upper case": HostSpelling(("{upper}",)),
    "host with a final dot": HostSpelling(("{host}.",)),
    "host with two final dots": HostSpelling(("{host}..",)),
    "host with a leading dot": HostSpelling((".{host}",)),
    "host with a port": HostSpelling(("{host}:8443",)),
    "host with a dot and a port": HostSpelling(("{upper}.:80",)),
    "host with an empty port": HostSpelling(("{host}:",)),
    "host with an invalid port": HostSpelling(("{host}:x",)),
    "host with a user": HostSpelling(("user@{host}",)),
    "empty host": HostSpelling(("",)),
    "no host": HostSpelling(()),
    "no host in HTTP/1.0": HostSpelling((), version="HTTP/1.0"),
    "two hosts": HostSpelling(("{host}", OTHER_HOST)),
    "absolute URL": HostSpelling(("{host}",), "http://{host}"),
    "absolute URL and another host": HostSpelling((OTHER_HOST,), "https://{host}"),
}

PASSWORD_HEADER = f"Authorization: Basic {basic_credentials(PASSWORD)}"
SESSION_HEADER = f"Cookie: {SESSION_COOKIE}"
ROLE_HEADER = "X-Role: admin"
ODD_HEADERS = (
    f"Authorization: Basic {basic_credentials('wrong')}",
    f"authorization: basic {basic_credentials(PASSWORD)}",
    *("x-role: ADMIN", "X-Role: guest", "X-Role: guest, admin", "X_Role: admin"),
    *(f"{name}: forged" for name in ("Remote-User", "remote-user", "Remote_User", "Remote-Groups", "X-User", "X-Tenant")),
    *(f"X-Forwarded-{name}: forged" for name in ("Host", "Port", "Prefix", "Server", "Method", "Tls-Client-Cert")),
    *("X-Forwarded-Tls-Client-Cert-Info: forged", "X_Forwarded_Host: forged", "X-Replaced-Path: forged"),
    *("X-Forwarded-For: {member}", "X-Real-Ip: {member}", "X-Forwarded-Proto: https", "X-Forwarded-Uri: /public/forged"),
    *("Proxy-Authorization: forged", "Proxy-Connection: forged", "Keep-Alive: forged", "TE: forged", "Upgrade: forged"),
    *("Connection: Remote-User", "Connection: X-Role", "Connection: X-Tenant, X-User", "Connection: X-Forwarded-Uri"),
    "Origin: https://other.test\nAccess-Control-Request-Method: POST",
)


@dataclass(frozen=True)
class ClientRequest:
    host: str
    path: str
    method: str = "GET"
    path_spelling: str = ""
    host_spelling: str = ""
    # An item can have several lines.
    headers: tuple[str, ...] = ()
    is_from_member: bool = False
    uses_tls: bool = False
    # The name in the TLS handshake, if it differs from the host. With an empty name, the client sends none.
    server_name: str | None = None
    # The name of the CA that has signed the client's certificate.
    certificate: str = ""
    uses_tls_1_2: bool = False

    def simplifications(self) -> Iterator["ClientRequest"]:
        """Requests that have one peculiarity less."""
        plain = ClientRequest(self.host, self.path)
        for field in fields(self):
            if getattr(self, field.name) != getattr(plain, field.name):
                yield replace(self, **{field.name: getattr(plain, field.name)})
        for headers in without_one_item(self.headers):
            yield replace(self, headers=headers)

    def header_lines(self, addresses: LabAddresses) -> list[str]:
        return [line.format(member=addresses.member) for header in self.headers for line in header.splitlines()]

    def lines(self, addresses: LabAddresses) -> list[str]:
        spelling = HOST_SPELLINGS.get(self.host_spelling, HostSpelling(("{host}",)))
        prefix, *hosts = (
            text.format(host=self.host, upper=self.host.upper()) for text in (spelling.target_prefix, *spelling.headers)
        )
        path = PATH_SPELLINGS[self.path_spelling](self.path) if self.path_spelling else self.path
        first_line = f"{self.method} {prefix}{path} {spelling.version}"
        return [first_line, *(f"Host: {host}" for host in hosts), *self.header_lines(addresses)]

    def describe(self, addresses: LabAddresses) -> str:
        details = [f"from {addresses.member if self.is_from_member else addresses.visitor}"]
        if self.uses_tls:
            details.append("TLS 1.2" if self.uses_tls_1_2 else "TLS")
            if self.server_name is not None:
                details.append(f"server name {self.server_name or 'missing'}")
            if self.certificate:
                details.append(f"certificate of the {self.certificate} CA")
        return f"{' | '.join(self.lines(addresses))}  ({', '.join(details)})"


class Outcome(NamedTuple):
    # `None` if the handshake failed, or the proxy closed the connection without a response.
    status: int | None
    # `None` if the request has reached no application.
    received: ReceivedRequest | None

    @property
    def is_redirect(self) -> bool:
        return self.status in (301, 302, 307, 308)

    @property
    def refusal(self) -> str:
        return "a redirect" if self.is_redirect else str(self)

    def __str__(self) -> str:
        if self.received:
            return f"app{self.received.application} gets {self.received.target}"
        return str(self.status or "no response")


@cache
def tls_context(certificate_directory: Path | None, uses_tls_1_2: bool) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    if uses_tls_1_2:
        context.maximum_version = ssl.TLSVersion.TLSv1_2
    if certificate_directory:
        context.load_cert_chain(certificate_directory / "admin.crt", certificate_directory / "admin.key")
    return context


class ProxyClient(NamedTuple):
    """Sends one request at a time, so a request that an application receives belongs to the current request."""

    addresses: LabAddresses
    # Has a directory for each CA of clients.
    directory: Path
    received: SimpleQueue[ReceivedRequest]

    def send(self, proxy: str, request: ClientRequest) -> Outcome:
        source = self.addresses.member if request.is_from_member else self.addresses.visitor
        try:
            with socket.create_connection((proxy, 443 if request.uses_tls else 80), TIMEOUT_SECONDS, (source, 0)) as connection:
                # A reset frees the client's port at once.
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                status = self.exchange(connection, request)
        except (TimeoutError, ConnectionRefusedError) as error:
            sys.exit(f"the proxy at {proxy} does not answer {request.describe(self.addresses)}: {error}")
        except (ssl.SSLError, ConnectionError):
            status = None
        return Outcome(status, None if self.received.empty() else self.received.get())

    def exchange(self, connection: socket.socket, request: ClientRequest) -> int:
        if request.uses_tls:
            context = tls_context(self.directory / request.certificate if request.certificate else None, request.uses_tls_1_2)
            name = request.host if request.server_name is None else request.server_name
            connection = context.wrap_socket(connection, server_hostname=name or None)
        with connection, http.client.HTTPResponse(connection) as response:
            connection.sendall("\r\n".join([*request.lines(self.addresses), "", ""]).encode())
            response.begin()
            return response.status
