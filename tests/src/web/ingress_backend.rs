//! A pod that serves HTTP/1.1, WebSocket and gRPC, with its Service `backend`.

use crate::TestCluster;
use crate::pods::apply_manifest;

/// Pages show the name of the port, the path, the size of the request's body and a signed-in user. `/hang` is never
/// answered, `/big` has 1 GiB, and `/refuse` does not read the body. WebSocket and gRPC messages are echoed.
const SERVER_SCRIPT: &str = r"
import base64, hashlib, http.server, socket, socketserver, sys, threading

class Application(http.server.BaseHTTPRequestHandler):
    protocol_version = 'HTTP/1.1'
    port_name = 'application'

    def do_GET(self):
        if self.headers['Upgrade'] == 'websocket':
            return self.echo_websocket()
        if self.path == '/refuse':
            return self.send_error(401)
        body = self.rfile.read(int(self.headers.get('Content-Length', 0)))
        if self.path == '/hang':
            threading.Event().wait()
        if self.path == '/big':
            return self.send_big_page()
        page = f'{self.port_name} {self.path} {len(body)}'.encode()
        if user := self.headers['X-Auth-Request-User']:
            page += f' user={user}'.encode()
        self.send_response(200)
        self.send_header('Content-Length', len(page))
        self.end_headers()
        self.wfile.write(page)

    do_POST = do_GET

    def send_big_page(self):
        self.send_response(200)
        self.send_header('Content-Length', 1 << 30)
        self.end_headers()
        self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 16)
        for _ in range(1 << 14):
            self.wfile.write(bytes(1 << 16))

    def echo_websocket(self):
        key = self.headers['Sec-WebSocket-Key'] + '258EAFA5-E914-47DA-95CA-C5AB0DC85B11'
        self.send_response(101)
        self.send_header('Connection', 'Upgrade')
        self.send_header('Upgrade', 'websocket')
        self.send_header('Sec-WebSocket-Accept', base64.b64encode(hashlib.sha1(key.encode()).digest()).decode())
        self.end_headers()
        self.close_connection = True
        # Frames of less than 126 bytes have a header of two bytes and a mask of four (RFC 6455).
        while header := self.rfile.read(6):
            length, mask = header[1] & 127, header[2:]
            payload = bytes(byte ^ mask[index % 4] for index, byte in enumerate(self.rfile.read(length)))
            self.wfile.write(bytes([header[0], length]) + payload)

class DefaultBackend(Application):
    port_name = 'default'

DATA, HEADERS, SETTINGS = 0, 1, 4
ACK, END_STREAM, END_HEADERS = 1, 1, 4

# Accepts only HTTP/2 without TLS (RFC 9113). Python has no library for it.
class Grpc(socketserver.StreamRequestHandler):
    def send_frame(self, kind, flags, stream, payload=b''):
        self.wfile.write(len(payload).to_bytes(3, 'big') + bytes([kind, flags]) + stream + payload)

    def send_headers(self, flags, stream, *fields):
        # HPACK literals without indexing (RFC 7541, section 6.2.2).
        block = ''.join(f'\0{len(name):c}{name}{len(value):c}{value}' for name, value in fields)
        self.send_frame(HEADERS, flags | END_HEADERS, stream, block.encode())

    def handle(self):
        if self.rfile.read(24) != b'PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n':
            return
        self.send_frame(SETTINGS, 0, bytes(4))
        bodies = {}
        while header := self.rfile.read(9):
            kind, flags, stream = header[3], header[4], header[5:]
            payload = self.rfile.read(int.from_bytes(header[:3], 'big'))
            if kind == SETTINGS and not flags & ACK:
                self.send_frame(SETTINGS, ACK, stream)
            if kind == DATA:
                bodies[stream] = bodies.get(stream, b'') + payload
            if kind == DATA and flags & END_STREAM:
                self.send_headers(0, stream, (':status', '200'), ('content-type', 'application/grpc'))
                self.send_frame(DATA, 0, stream, bodies.pop(stream))
                self.send_headers(END_STREAM, stream, ('grpc-status', '0'))

class Server(socketserver.ThreadingTCPServer):
    request_queue_size = 1024

    def handle_error(self, request, address):
        if not isinstance(sys.exc_info()[1], ConnectionError):
            super().handle_error(request, address)

# The readiness probe uses the port that is opened last.
for port, handler in [(9000, Grpc), (8081, DefaultBackend), (8080, Application)]:
    server = Server(('0.0.0.0', port), handler)
    threading.Thread(target=server.serve_forever).start()
threading.Event().wait()
";

/// The pod uses Python of its node.
const MANIFEST: &str = "
apiVersion: v1
kind: Pod
metadata: {name: backend, labels: {app: backend}}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: main
    image: busybox
    command: [chroot, /host, python3, -c, SCRIPT]
    readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1, timeoutSeconds: 60}
    volumeMounts: [{name: host, mountPath: /host}]
  volumes: [{name: host, hostPath: {path: /}}]
---
apiVersion: v1
kind: Service
metadata: {name: backend}
spec:
  selector: {app: backend}
  ports: [{name: application, port: 8080}, {name: default, port: 8081}, {name: grpc, port: 9000}]
";

/// Returns when all nodes know the endpoint of the Service.
pub fn start_backend(cluster: &TestCluster) {
    let script = serde_json::to_string(SERVER_SCRIPT).expect("a string");
    apply_manifest(cluster, &MANIFEST.replace("SCRIPT", &script));
    cluster.wait_for_service("backend", 1);
}
