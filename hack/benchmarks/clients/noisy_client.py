"""Sends the same request to the API on many connections, and prints how often each result occurred, as JSON.

python3 -m benchmarks.clients.noisy_client HOST PORT TOKEN PATH CONNECTIONS SECONDS

A list is repeated without a pause. A watch is never read or closed.
"""

import collections
import http.client
import json
import ssl
import sys
import threading
import time

# The pause between two new connections, in seconds.
CONNECT_INTERVAL = 0.03


def main(host: str, port: str, token: str, path: str, connections: str, seconds: str) -> None:
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    results: list[str] = []
    end_time = time.monotonic() + int(seconds)

    def send_requests() -> None:
        connection = http.client.HTTPSConnection(host, int(port), context=context)
        while True:
            try:
                connection.request("GET", path, headers={"Authorization": f"Bearer {token}"})
                response = connection.getresponse()
                while "watch=" not in path and response.read(1 << 16):
                    pass
                results.append(str(response.status))
                if "watch=" in path:
                    time.sleep(int(seconds))
            except (OSError, http.client.HTTPException) as error:
                results.append(type(error).__name__)
                connection.close()
                time.sleep(1)

    for _ in range(int(connections)):
        threading.Thread(target=send_requests, daemon=True).start()
        time.sleep(CONNECT_INTERVAL)
    time.sleep(max(0, end_time - time.monotonic()))
    print(json.dumps(collections.Counter(results.copy())))


if __name__ == "__main__":
    main(*sys.argv[1:])
