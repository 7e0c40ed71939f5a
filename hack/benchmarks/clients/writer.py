"""Writes ConfigMaps through one node until it is killed, each over a new connection. Prints the name of each acknowledged one,
and the monotonic times at which its request began and ended.

    python3 -m benchmarks.clients.writer ADDRESS CA CERTIFICATE KEY PREFIX
"""

import http.client
import itertools
import json
import ssl
import sys
import threading
import time

# Requests do not wait for earlier ones. Some that began during an outage are never answered.
INTERVAL = 0.04
REQUEST_TIMEOUT = 5


def write_config_map(address: str, context: ssl.SSLContext, name: str) -> None:
    start_time = time.monotonic()
    body = json.dumps({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}})
    connection = http.client.HTTPSConnection(address, 6443, context=context, timeout=REQUEST_TIMEOUT)
    try:
        connection.request("POST", "/api/v1/namespaces/default/configmaps", body, {"Content-Type": "application/json"})
        if connection.getresponse().status == 201:
            # With one call for the whole line, lines of several threads are not mixed.
            sys.stdout.write(f"{name} {start_time} {time.monotonic()}\n")
            sys.stdout.flush()
    except (OSError, http.client.HTTPException):
        pass
    finally:
        connection.close()


def main(address: str, ca: str, certificate: str, key: str, prefix: str) -> None:
    context = ssl.create_default_context(cafile=ca)
    context.load_cert_chain(certificate, key)
    for number in itertools.count():
        threading.Thread(target=write_config_map, args=(address, context, f"{prefix}-{number}"), daemon=True).start()
        time.sleep(INTERVAL)


if __name__ == "__main__":
    main(*sys.argv[1:])
