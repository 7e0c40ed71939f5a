"""A proxy in front of pebble that adds what Let's Encrypt has and pebble 2.4 lacks: ARI, CAA and rate limits.

The proxy appends each request to `requests.jsonl`. Files in the working directory cause faults:

  clock-offset   seconds that are added to the header `Date`
  limited-until  the Unix time until which new orders are refused
  due-serial     the serial number, in hexadecimal, of a certificate that ARI wants to be renewed now
  lagging        with any content: each order, authorization and certificate is missing at first, and orders are outdated
  held-step      a step, such as `finalize`, whose responses wait until the file is removed
"""

import base64
import dataclasses
import http.client
import http.server
import json
import math
import pathlib
import ssl
import subprocess
import threading
import time
from typing import Any

PEBBLE_PORT = 14001
CAA_IDENTITY = "ca.test"
DAY = 24 * 3600
# The first segments of the paths.
STEPS = {
    "dir": "directory",
    "sign-me-up": "newAccount",
    "order-plz": "newOrder",
    "my-order": "order",
    "authZ": "authorization",
    "certZ": "certificate",
    "chalZ": "challenge",
    "finalize-order": "finalize",
    "renewal-info": "renewalInfo",
}

Json = dict[str, Any]


@dataclasses.dataclass
class Response:
    status: int
    headers: dict[str, str]
    body: Json | bytes


def read_fault(name: str) -> str:
    try:
        return pathlib.Path(name).read_text().strip()
    except FileNotFoundError:
        return ""


def decode_base64(text: str) -> bytes:
    return base64.urlsafe_b64decode(text + "==")


def format_time(seconds: float) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(seconds))


def make_problem(status: int, kind: str, detail: str) -> Json:
    return {"type": f"urn:ietf:params:acme:error:{kind}", "detail": detail, "status": status}


def list_hosts(order: Json) -> list[str]:
    return sorted(identifier["value"] for identifier in order.get("identifiers", []))


def ask_pebble(method: str, path: str, headers: dict[str, str], body: bytes = b"", port: int = PEBBLE_PORT) -> Response:
    connection = http.client.HTTPSConnection("127.0.0.1", port, context=ssl.create_default_context(cafile="server-ca.crt"))
    connection.request(method, path, body, headers)
    response = connection.getresponse()
    content = response.read()
    connection.close()
    names = ("Content-Type", "Link", "Location", "Replay-Nonce", "Retry-After")
    kept_headers = {name: value for name in names if (value := response.getheader(name))}
    return Response(response.status, kept_headers, json.loads(content) if content.startswith(b"{") else content)


def refuse(problem: Json) -> Response:
    headers = ask_pebble("HEAD", "/nonce-plz", {"User-Agent": "front"}).headers
    return Response(problem["status"], headers | {"Content-Type": "application/problem+json"}, problem)


def suggest_renewal(certificate_id: str) -> Response:
    """RFC 9773, section 4."""
    serial = int.from_bytes(decode_base64(certificate_id.split(".")[1]))
    is_due = serial == int(read_fault("due-serial") or "0", 16)
    start = time.time() // DAY * DAY + (-2 if is_due else 50) * DAY
    window = {"start": format_time(start), "end": format_time(start + DAY)}
    return Response(200, {"Content-Type": "application/json", "Retry-After": "21600"}, {"suggestedWindow": window})


class AcmeFront(http.server.ThreadingHTTPServer):
    def __init__(self, address: tuple[str, int], resolver: str) -> None:
        super().__init__(address, RequestHandler)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain("server.crt", "server.key")
        self.socket = context.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)
        self.resolver = resolver
        self.lock = threading.Lock()
        self.new_orders_by_finalize_url: dict[str, Json] = {}
        self.forbidden_authorizations: set[str] = set()
        self.replaced_certificates: set[str] = set()
        self.replicated: set[str] = set()

    def lags_once(self, key: str) -> bool:
        is_new = key not in self.replicated
        self.replicated.add(key)
        return is_new and bool(read_fault("lagging"))

    def check_caa(self, host: str) -> Json | None:
        """The closest name with CAA records decides (RFC 8659, section 3)."""
        name = host.removeprefix("*.")
        while "." in name:
            if records := subprocess.check_output(["dig", "+short", f"@{self.resolver}", name, "CAA"], text=True):
                is_allowed = f'"{CAA_IDENTITY}"' in records
                return None if is_allowed else make_problem(403, "caa", f"CAA record for {name} prevents issuance")
            name = name.partition(".")[2]
        return None

    def answer_without_pebble(self, step: str, url: str, payload: Json) -> Response | None:
        if step in ("order", "authorization", "challenge", "finalize", "certificate") and self.lags_once(url):
            return refuse(make_problem(404, "malformed", f"{step} not found"))
        if step == "renewalInfo":
            return suggest_renewal(url.rpartition("/")[2])
        if step == "newOrder" and (seconds := int(read_fault("limited-until") or 0) - time.time()) > 0:
            response = refuse(make_problem(429, "rateLimited", "too many certificates for the registered domain"))
            response.headers["Retry-After"] = str(math.ceil(seconds))
            return response
        if step == "newOrder" and payload.get("replaces") in self.replaced_certificates:
            return refuse(make_problem(409, "alreadyReplaced", "another order has replaced the certificate"))
        if step == "finalize":
            # An order can reuse an authorization that is older than the CAA record.
            for host in list_hosts(self.new_orders_by_finalize_url[url]):
                if problem := self.check_caa(host):
                    return refuse(problem)
        return None

    def amend(self, step: str, url: str, payload: Json, body: Json) -> None:
        if step == "directory":
            body["renewalInfo"] = url.removesuffix("dir") + "renewal-info"
            body["meta"]["caaIdentities"] = [CAA_IDENTITY]
        elif "finalize" in body:
            self.amend_order(step, payload, body)
        elif "challenges" in body and body["status"] == "valid" and (problem := self.check_caa(body["identifier"]["value"])):
            self.forbidden_authorizations.add(url)
            body["status"] = "invalid"
            for challenge in body["challenges"]:
                challenge.update(status="invalid", error=problem)

    def amend_order(self, step: str, payload: Json, order: Json) -> None:
        if step == "newOrder":
            self.new_orders_by_finalize_url[order["finalize"]] = payload
            # pebble reuses these authorizations, which are valid in its own records.
            self.forbidden_authorizations.difference_update(order["authorizations"])
        if step == "order" and order["status"] == "valid" and self.lags_once(order["certificate"] + " in its order"):
            order["status"] = "ready"
            del order["certificate"]
        if self.forbidden_authorizations.intersection(order["authorizations"]):
            order["status"] = "invalid"
        if replaces := self.new_orders_by_finalize_url[order["finalize"]].get("replaces"):
            order["replaces"] = replaces
            if step == "finalize":
                self.replaced_certificates.add(replaces)


def log_request(step: str, payload: Json, response: Response) -> None:
    error = response.body["type"].rpartition(":")[2] if response.status >= 400 and isinstance(response.body, dict) else ""
    is_renewal = bool(payload.get("replaces"))
    entry = {"step": step, "status": response.status, "error": error, "hosts": list_hosts(payload), "is_renewal": is_renewal}
    with open("requests.jsonl", "a") as log:
        log.write(json.dumps(entry) + "\n")


class RequestHandler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def date_time_string(self, timestamp: float | None = None) -> str:
        return super().date_time_string(time.time() + int(read_fault("clock-offset") or 0))

    def do_GET(self) -> None:
        front = self.server
        assert isinstance(front, AcmeFront)
        step, url = STEPS.get(self.path.split("/")[1], "other"), f"https://{self.headers['Host']}{self.path}"
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        payload: Json = json.loads(decode_base64(json.loads(body)["payload"]) or "{}") if body else {}
        with front.lock:
            response = front.answer_without_pebble(step, url, payload)
            if response is None:
                response = ask_pebble(self.command, self.path, dict(self.headers.items()), body)
                if response.status < 400 and isinstance(response.body, dict):
                    front.amend(step, url, payload, response.body)
            log_request(step, payload, response)
        while response.status < 400 and read_fault("held-step") == step:
            time.sleep(0.1)
        content = json.dumps(response.body).encode() if isinstance(response.body, dict) else response.body
        self.send_response(response.status)
        for name, value in response.headers.items():
            self.send_header(name, value)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    do_HEAD = do_POST = do_GET
