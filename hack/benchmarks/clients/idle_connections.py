"""Opens connections and keeps them open until the standard input ends.

python3 -m benchmarks.clients.idle_connections HOST PORT COUNT
"""

import resource
import socket
import sys


def main(host: str, port: str, count: str) -> None:
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    connections = [socket.create_connection((host, int(port)), timeout=10) for _ in range(int(count))]
    print(len(connections), flush=True)
    sys.stdin.read()


if __name__ == "__main__":
    main(*sys.argv[1:])
