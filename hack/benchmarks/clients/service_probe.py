"""Shows which endpoint a service has at any time. Two commands, each of which runs until it is killed:

    python3 -m benchmarks.clients.service_probe serve ADDRESS PORT...
        answers each connection with the number of the port
    python3 -m benchmarks.clients.service_probe watch ADDRESS PORT
        connects all the time, and prints each new answer with the monotonic time

The second one ends if the answer does not change for a minute.
"""

import asyncio
import functools
import socket
import sys
import time

PAUSE = 0.002
CHANGE_TIMEOUT = 60


async def answer(port: int, _: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    writer.write(str(port).encode())
    writer.close()


async def serve(address: str, ports: list[int]) -> None:
    servers = [await asyncio.start_server(functools.partial(answer, port), address, port) for port in ports]
    print("started", flush=True)
    await asyncio.gather(*(server.serve_forever() for server in servers))


def watch(address: str, port: int) -> None:
    last_answer, last_change = "", time.monotonic()
    while time.monotonic() < last_change + CHANGE_TIMEOUT:
        try:
            with socket.create_connection((address, port), timeout=1) as connection:
                new_answer = connection.recv(16).decode()
        except OSError:
            new_answer = ""
        if new_answer not in ("", last_answer):
            last_answer, last_change = new_answer, time.monotonic()
            print(last_answer, last_change, flush=True)
        time.sleep(PAUSE)


if __name__ == "__main__":
    command, host, *numbers = sys.argv[1:]
    if command == "serve":
        asyncio.run(serve(host, [int(number) for number in numbers]))
    else:
        watch(host, int(numbers[0]))
