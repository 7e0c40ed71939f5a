#!/usr/bin/env python3
"""Runs a CA, the name servers of example.test, a proxy and a home router in a lab cluster's network, which has no uplink.

  hack/node lan setsid -f tests/servers/internet.py DIRECTORY LAN_ADDRESS NODE_ADDRESS

The servers are ready when DIRECTORY has `root.crt`, the root of the issued certificates. They end with the cluster.
The ACME directory is https://ca.test:14000/dir at LAN_ADDRESS, and `server-ca.crt` verifies that server.
"""

import argparse
import base64
import http.client
import http.server
import json
import os
import pathlib
import ssl
import subprocess
import sys
import threading
import time

sys.dont_write_bytecode = True

from acme_front import DAY, PEBBLE_PORT, AcmeFront, ask_pebble  # noqa: E402

NAMED = pathlib.Path(__file__).resolve().parents[2] / "out/tools/named"
MANAGEMENT_PORT = 15000
# tests/nodes/ingress/public_names/internet.rs has these addresses too.
ROUTER, RESOLVER, NAME_SERVER, OTHER_WEB_SERVER = "192.0.2.1", "192.0.2.8", "192.0.2.53", "192.0.2.80"
PROXY = "192.0.2.43"
# With a root zone of its own, BIND never asks another server.
ZONES = {
    ".": f"ns.test. A {NAME_SERVER}\nexample.test. NS ns.test.\nchallenges.test. NS ns.test.",
    "example.test": f"@ A {ROUTER}\n* A {ROUTER}\ntunnel A {PROXY}\nalways-https A {PROXY}",
    "challenges.test": "",
}


def run(command: str, stdin: str = "") -> None:
    subprocess.run(command.split(), input=stdin, text=True, check=True)


def write(name: str, content: str) -> None:
    pathlib.Path(name + ".new").write_text(content)
    os.rename(name + ".new", name)


def start_router(lan: str, node: str) -> subprocess.Popen[bytes]:
    """The router forwards port 80 only from outside, and its resolver overrides the whole domain."""
    for address in (ROUTER, RESOLVER, NAME_SERVER, OTHER_WEB_SERVER, PROXY):
        run(f"ip address replace {address}/32 dev lo")
    rules = f"""table ip router {{
        chain forwarded {{ type nat hook output priority -100; ip daddr {ROUTER} tcp dport 80 dnat to {node}; }}
        chain proxied {{ type nat hook output priority -100; ip daddr {PROXY} tcp dport 443 dnat to {node}; }}
    }}"""
    run("nft -f -", rules)
    command = f"""dnsmasq --keep-in-foreground --user=root --conf-file=/dev/null --pid-file --no-resolv --no-hosts
        --bind-interfaces --listen-address={lan} --server={RESOLVER} --local=/example.test/ --address=/example.test/{node}
        --local=/ca.test/ --host-record=ca.test,{lan} --log-queries --log-facility={os.getcwd()}/queries.log"""
    return subprocess.Popen(command.split())


def start_name_server() -> subprocess.Popen[bytes]:
    """The key `admin` may change all records, `acme` TXT records, and `dyndns` addresses."""
    config = f"""controls {{ }};
        options {{ directory "{os.getcwd()}"; pid-file none; session-keyfile none; dnssec-validation no; notify no;
            max-cache-size 2M; listen-on {{ {RESOLVER}; {NAME_SERVER}; }}; listen-on-v6 {{ none; }};
            allow-recursion {{ any; }}; allow-recursion-on {{ {RESOLVER}; }}; }};\n"""
    for key in ("admin", "acme", "dyndns"):
        secret = base64.b64encode(os.urandom(32)).decode()
        write(f"{key}.key", f'key "{key}" {{\n\talgorithm hmac-sha256;\n\tsecret "{secret}";\n}};\n')
        config += f'include "{key}.key";\n'
    for zone, records in ZONES.items():
        write(f"zone-{zone}", f"$TTL 1\n@ SOA ns.test. admin.test. 1 3600 600 86400 1\n@ NS ns.test.\n{records}\n")
        policy = "grant admin zonesub ANY; grant acme zonesub TXT; grant dyndns zonesub A;"
        config += f'zone "{zone}" {{ type primary; file "zone-{zone}"; update-policy {{ {policy} }}; }};\n'
    write("named.conf", config)
    return subprocess.Popen([NAMED, "-g", "-4", "-n", "1", "-c", "named.conf"])


def start_pebble(lan: str, dns_server: str, needs_external_account: bool) -> subprocess.Popen[bytes]:
    create = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2"
    run(f"{create} -subj /CN=servers -keyout server-ca.key -out server-ca.crt -addext keyUsage=keyCertSign")
    run(f"""{create} -subj /CN=ca.test -keyout server.key -out server.crt -CA server-ca.crt -CAkey server-ca.key
        -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:ca.test,IP:{lan},IP:127.0.0.1""")
    account_key = base64.urlsafe_b64encode(os.urandom(32)).decode().rstrip("=")
    write("external-account.key", account_key + "\n")
    config = {
        "listenAddress": f"127.0.0.1:{PEBBLE_PORT}",
        "managementListenAddress": f"127.0.0.1:{MANAGEMENT_PORT}",
        "certificate": "server.crt",
        "privateKey": "server.key",
        "httpPort": 80,
        "certificateValidityPeriod": 90 * DAY,
        "externalAccountBindingRequired": needs_external_account,
        "externalAccountMACKeys": {"customer": account_key},
    }
    write("pebble.json", json.dumps({"pebble": config}))
    # The numbers are percentages. Let's Encrypt reuses valid authorizations too.
    variables = {"PEBBLE_VA_NOSLEEP": "1", "PEBBLE_WFE_NONCEREJECT": "50", "PEBBLE_AUTHZREUSE": "100", **os.environ}
    return subprocess.Popen(["pebble", "-config", "pebble.json", "-dnsserver", dns_server], env=variables)


def wait_for_root_certificate(processes: list[subprocess.Popen[bytes]]) -> str:
    while all(process.poll() is None for process in processes):
        time.sleep(0.2)
        try:
            ask_pebble("GET", "/dir", {})
            root = ask_pebble("GET", "/roots/0", {}, port=MANAGEMENT_PORT).body
        except ConnectionError:
            continue
        if isinstance(root, bytes) and subprocess.getoutput(f"dig +short @{RESOLVER} example.test") == ROUTER:
            return root.decode()
    raise SystemExit("a server has ended")


class OtherWebServer(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_error(404)


class ProxyServer(http.server.BaseHTTPRequestHandler):
    """Sends requests for `tunnel` to a node's HTTPS port, as cloudflared does. Redirects other hosts to HTTPS."""

    node = ""

    def do_GET(self) -> None:
        host, body = self.headers["Host"].removesuffix(":80"), b""
        if host.startswith("tunnel."):
            context = ssl.create_default_context()
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            connection = http.client.HTTPSConnection(self.node, context=context)
            connection.request("GET", self.path, headers={"Host": host, "X-Forwarded-Proto": "http"})
            response = connection.getresponse()
            body = response.read()
            self.send_response(response.status)
        else:
            self.send_response(301)
            self.send_header("Location", f"https://{host}{self.path}")
        self.end_headers()
        self.wfile.write(body)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name in ("directory", "lan_address", "node_address"):
        parser.add_argument(name)
    parser.add_argument("--dns-server", default=f"{RESOLVER}:53", help="the resolver for pebble's validations")
    parser.add_argument("--external-account", action="store_true", help="require the account `customer`")
    arguments = parser.parse_args()
    if subprocess.check_output(["ip", "route", "show", "default"]):
        parser.error("this network has an uplink: run the program with `hack/node lan`")
    os.makedirs(arguments.directory, exist_ok=True)
    os.chdir(arguments.directory)
    write("requests.jsonl", "")
    processes = [
        start_pebble(arguments.lan_address, arguments.dns_server, arguments.external_account),
        start_router(arguments.lan_address, arguments.node_address),
        start_name_server(),
    ]
    ProxyServer.node = arguments.node_address
    for address, handler in ((OTHER_WEB_SERVER, OtherWebServer), (PROXY, ProxyServer)):
        threading.Thread(target=http.server.ThreadingHTTPServer((address, 80), handler).serve_forever, daemon=True).start()
    front = AcmeFront((arguments.lan_address, 14000), RESOLVER)
    write("root.crt", wait_for_root_certificate(processes))
    front.serve_forever()


if __name__ == "__main__":
    main()
