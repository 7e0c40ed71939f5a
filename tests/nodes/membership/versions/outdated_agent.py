#!/usr/bin/env python3
"""Takes the place of a node's agent, and answers like an agent that is too old for a rolling upgrade."""

import ssl
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

PKI = "/var/lib/bramble/pki"
API_PORT, KUBELET_PORT = 6443, 10250


class OutdatedAgent(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        if self.path == "/machine":
            status, body = 200, b"{}"
        elif self.path.startswith("/bramble/v1/"):
            status, body = 404, b"no such path"
        else:
            status, body = 401, b"Unauthorized"
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def serve(port: int) -> None:
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(f"{PKI}/kubelet.crt", f"{PKI}/node.key")
    server = ThreadingHTTPServer(("", port), OutdatedAgent)
    server.socket = tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
    server.serve_forever()


threading.Thread(target=serve, args=[API_PORT], daemon=True).start()
serve(KUBELET_PORT)
