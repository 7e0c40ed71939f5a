"""Acts as a device in the LAN of a test cluster.

resolve OWN_ADDRESS HOST      prints the addresses that multicast DNS has for HOST
look-up HOST...               prints the seconds that getaddrinfo needs for each HOST, and the addresses of both families
ask-as-android INTERFACE HOST does the same with the queries of Android, which go to the IPv6 group first
hold OWN_ADDRESS HOST         answers for HOST, like a printer, until the file `hold` is deleted
browse ADDRESS URL...         prints one line with Chromium's error or the page's text; hosts below .local lead to ADDRESS
browse-resolved URL...        does the same with the machine's resolver for hosts below .local
browse-signed HOST...         does the same for servers on the loopback address, whose certificates ca.key signs
"""

import contextlib
import http.server
import pathlib
import socket
import socketserver
import ssl
import struct
import subprocess
import sys
import threading
import time

from browser import open_tab

MDNS_GROUP = ("224.0.0.251", 5353)
READ_TEXT = "document.readyState === 'complete' && location.href === %r ? {text: document.body.innerText} : null"


def open_mdns_socket(own_address: str) -> socket.socket:
    udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    udp.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton(own_address))
    udp.settimeout(1)
    return udp


def encode_name(host: str) -> bytes:
    return b"".join(bytes([len(label)]) + label for label in host.encode().split(b".")) + b"\0"


def resolve(own_address: str, host: str) -> None:
    udp, addresses = open_mdns_socket(own_address), set[str]()
    udp.sendto(struct.pack(">6H", 7, 0, 1, 0, 0, 0) + encode_name(host) + struct.pack(">2H", 1, 1), MDNS_GROUP)
    with contextlib.suppress(TimeoutError):
        while True:
            addresses.add(socket.inet_ntoa(udp.recv(512)[-4:]))
    print(",".join(sorted(addresses)) or "none")


def look_up(*hosts: str) -> None:
    for host in hosts:
        start = time.monotonic()
        addresses = {str(entry[4][0]) for entry in socket.getaddrinfo(host, None)}
        print(f"{time.monotonic() - start:.3f}", *sorted(addresses))


def ask_as_android(interface: str, host: str) -> None:
    start, addresses = time.monotonic(), list[str]()
    for kind, family, length in [(1, socket.AF_INET, 4), (28, socket.AF_INET6, 16)]:
        udp = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
        udp.settimeout(60)
        query = struct.pack(">6H", 7, 0, 1, 0, 0, 0) + encode_name(host) + struct.pack(">2H", kind, 1)
        udp.sendto(query, ("ff02::fb", 5353, 0, socket.if_nametoindex(interface)))
        addresses.append(socket.inet_ntop(family, udp.recv(512)[-length:]))
    print(f"{time.monotonic() - start:.3f}", *addresses)


def hold(own_address: str, host: str) -> None:
    udp, name, address = open_mdns_socket(own_address), encode_name(host), socket.inet_aton(own_address)
    udp.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, socket.inet_aton(MDNS_GROUP[0]) + address)
    udp.bind(MDNS_GROUP)
    response = struct.pack(">6H", 0, 0x8400, 0, 1, 0, 0) + name + struct.pack(">2HIH", 1, 0x8001, 120, 4) + address
    udp.sendto(response, MDNS_GROUP)
    while pathlib.Path("hold").exists():
        with contextlib.suppress(TimeoutError):
            packet, sender = udp.recvfrom(9000)
            if name in packet and not packet[2] & 0x80:
                udp.sendto(packet[:2] + response[2:], MDNS_GROUP if sender[1] == MDNS_GROUP[1] else sender)


def print_pages(resolver_rules: list[str], urls: list[str]) -> None:
    with open_tab(f"--host-resolver-rules={', '.join(resolver_rules)}, MAP * ~NOTFOUND") as tab:
        for url in urls:
            error = tab.run("Page.navigate", url=url)["result"].get("errorText")
            print(error or " ".join(tab.wait_for_object(READ_TEXT % url)["text"].split()))


def browse(address: str, *urls: str) -> None:
    print_pages([f"MAP *.local {address}"], list(urls))


def browse_resolved(*urls: str) -> None:
    print_pages(["EXCLUDE *.local"], list(urls))


class GreetingHandler(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Type: text/plain\r\nContent-Length: 5\r\n\r\nhello")


def start_signed_server(host: str) -> str:
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=site -CA ca.crt -CAkey ca.key"
    command += " -keyout site.key -out site.crt -addext basicConstraints=CA:FALSE -addext extendedKeyUsage=serverAuth"
    subprocess.run([*command.split(), "-addext", f"subjectAltName={'IP' if host[0].isdigit() else 'DNS'}:{host}"], check=True)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain("site.crt", "site.key")
    server = socketserver.ThreadingTCPServer(("127.0.0.1", 0), GreetingHandler)
    server.socket = tls.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"https://{host}:{server.server_address[1]}/"


def browse_signed(*hosts: str) -> None:
    print_pages([f"MAP {host} 127.0.0.1" for host in hosts], [start_signed_server(host) for host in hosts])


COMMANDS = [resolve, look_up, ask_as_android, hold, browse, browse_resolved, browse_signed]
{command.__name__.replace("_", "-"): command for command in COMMANDS}[sys.argv[1]](*sys.argv[2:])
