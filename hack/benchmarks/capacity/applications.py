"""The pods of the applications, and their clients."""

import http.client
import json
import random
import socket
import struct
import threading
import time
from typing import Any, NamedTuple

MAX_APPLICATIONS = 40
# Each application has this number of records, and a request reads one page of them.
RECORD_COUNT, PAGE_LENGTH = 60_000, 20
REQUEST_INTERVAL = 20
# An application stalls if a request takes longer than this number of seconds.
STALL_SECONDS = 10
START_TIMEOUT = 300
# Application N listens at this port of the node plus N.
FIRST_NODE_PORT = 20000
MOUNT_POINT = "/run/applications"
POSTGRES_PROGRAMS = "/usr/lib/postgresql/17/bin"
POSTGRES_UID = 65534


class ApplicationKind(NamedTuple):
    name: str
    command: str
    # The directory that disk.py prepares. Each application gets a copy.
    data: str


POSTGRES = ApplicationKind("postgres", f"{POSTGRES_PROGRAMS}/postgres -D /data -h 0.0.0.0 -p 8000 -k /tmp", "database")
KINDS = (
    POSTGRES,
    ApplicationKind("nginx", "nginx -e stderr -c /usr/servers/nginx.conf", "site"),
    ApplicationKind("node", "node /usr/servers/catalog.js", "catalog"),
    ApplicationKind("caddy", "caddy file-server --listen :8000 --root /data --access-log", "site"),
    ApplicationKind("python", f"gunicorn --chdir /usr/servers -b :8000 -t {START_TIMEOUT} catalog:application", "catalog"),
)


def application_kind(number: int) -> ApplicationKind:
    return KINDS[number % len(KINDS)]


def pod_manifest(name: str, command: list[str], volumes: dict[str, Any], **container_fields: Any) -> dict[str, Any]:
    """A Burstable pod without a memory limit. `volumes` has the source of each top-level directory."""
    volumes = {"usr": {"hostPath": {"path": f"{MOUNT_POINT}/usr"}}, **volumes}
    container = {
        "name": "main",
        "image": "busybox",
        "imagePullPolicy": "Never",
        "command": command,
        "resources": {"requests": {"cpu": "10m"}},
        "volumeMounts": [{"name": volume, "mountPath": f"/{volume}"} for volume in volumes],
        **container_fields,
    }
    spec = {
        "containers": [container],
        "volumes": [{"name": volume, **source} for volume, source in volumes.items()],
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": 1,
    }
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}


class PostgresConnection:
    """Uses PostgreSQL's simple query protocol, with a server that asks for no password."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), START_TIMEOUT)
        self.reader = self.socket.makefile("rb")
        self.exchange(b"", struct.pack("!HH", 3, 0) + b"user\0postgres\0\0")

    def exchange(self, message_type: bytes, body: bytes) -> int:
        """Sends a message, and returns the number of rows in the answer."""
        self.socket.sendall(message_type + struct.pack("!I", len(body) + 4) + body)
        rows = 0
        while len(header := self.reader.read(5)) == 5:
            content = self.reader.read(int.from_bytes(header[1:]) - 4)
            match header[:1]:
                case b"E":
                    raise ConnectionError(content.replace(b"\0", b" ").decode())
                case b"Z":
                    return rows
                case other:
                    rows += other == b"D"
        raise ConnectionError("PostgreSQL closed the connection")

    def query(self, statements: str) -> int:
        return self.exchange(b"Q", statements.encode() + b"\0")


class Application:
    """A pod, and a thread that requests random pages from it."""

    def __init__(self, number: int, port: int) -> None:
        self.number, self.port, self.kind = number, port, application_kind(number)
        self.name = f"{self.kind.name}-{number + 1}"
        self.database: PostgresConnection | None = None
        self.random = random.Random(number)
        self.has_answered = False
        # The results of the requests after the first answer. The benchmark clears them before each measurement.
        self.latencies: list[float] = []
        self.failure: str | None = None
        self.stopped = threading.Event()

    def manifest(self) -> dict[str, Any]:
        return pod_manifest(
            self.name,
            self.kind.command.split(),
            {"data": {"hostPath": {"path": f"{MOUNT_POINT}/data/{self.number}"}}},
            ports=[{"containerPort": 8000, "hostPort": FIRST_NODE_PORT + self.number}],
            securityContext={"runAsUser": POSTGRES_UID if self.kind == POSTGRES else 0},
        )

    def query_page(self, first: int) -> int:
        if not self.database:
            self.database = PostgresConnection(self.port)
            # A database that has run for days has its table in its buffers.
            self.database.query("SELECT pg_prewarm('packages')")
        return self.database.query(
            f"UPDATE packages SET views = views + 1 WHERE id = {first};"
            f"SELECT record FROM packages WHERE id >= {first} ORDER BY id LIMIT {PAGE_LENGTH}"
        )

    def get_page(self, first: int) -> int:
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=STALL_SECONDS)
        connection.request("GET", f"/{first // PAGE_LENGTH}", headers={"Connection": "close"})
        return len(json.load(connection.getresponse()))

    def request_page(self) -> str | None:
        """Returns the reason if the request fails."""
        first = self.random.randrange(0, RECORD_COUNT, PAGE_LENGTH)
        try:
            count = self.query_page(first) if self.kind == POSTGRES else self.get_page(first)
        except (OSError, ValueError, http.client.HTTPException) as error:
            self.database = None
            return "stalled" if isinstance(error, TimeoutError) else f"failed with {type(error).__name__}"
        return None if count == PAGE_LENGTH else "sent a wrong page"

    def send_requests(self) -> None:
        deadline = time.monotonic() + START_TIMEOUT
        while self.request_page() and not self.stopped.wait(2):
            if time.monotonic() > deadline:
                self.failure = "did not start"
                return
        self.has_answered = True
        while not self.stopped.wait(REQUEST_INTERVAL):
            if self.database:
                self.database.socket.settimeout(STALL_SECONDS)
            start = time.monotonic()
            self.failure = self.request_page() or self.failure
            self.latencies.append(time.monotonic() - start)
