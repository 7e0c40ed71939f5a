"""Controls Chromium without a window."""

import contextlib
import itertools
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Generator
from typing import Any

PAGE_TIMEOUT_SECONDS = 120


class Tab:
    """Sends commands of the DevTools protocol: JSON messages that end with a zero byte."""

    def __init__(self, browser: subprocess.Popen[bytes]) -> None:
        assert browser.stdin and browser.stdout
        self.commands, self.responses, self.numbers = browser.stdin, browser.stdout, itertools.count(1)
        self.session: dict[str, str] = {}
        target = self.run("Target.createTarget", url="about:blank")["result"]["targetId"]
        self.session = {"sessionId": self.run("Target.attachToTarget", targetId=target, flatten=True)["result"]["sessionId"]}

    def run(self, method: str, **parameters: object) -> dict[str, Any]:
        number = next(self.numbers)
        self.commands.write(json.dumps({"id": number, "method": method, "params": parameters, **self.session}).encode() + b"\0")
        self.commands.flush()
        while True:
            message = bytearray()
            while (byte := self.responses.read(1)) != b"\0":
                message += byte or sys.exit("chromium has ended")
            if (response := json.loads(message)).get("id") == number:
                return response

    def wait_for_object(self, expression: str) -> dict[str, Any]:
        """Evaluates JavaScript until its result is not null."""
        deadline = time.monotonic() + PAGE_TIMEOUT_SECONDS
        while True:
            # During a navigation, the response can be an error.
            response = self.run("Runtime.evaluate", expression=expression, returnByValue=True)
            if "result" in response and (value := response["result"]["result"].get("value")):
                return value
            if time.monotonic() > deadline:
                sys.exit(f"{expression} has no result after {PAGE_TIMEOUT_SECONDS} s: {response}")
            time.sleep(0.1)


@contextlib.contextmanager
def open_tab(*options: str) -> Generator[Tab]:
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile:
        # Chromium reads commands from file descriptor 3, and writes responses to 4. It exits when they are closed.
        command = ["sh", "-c", 'exec "$@" 3<&0 4>&1 </dev/null >&2', "sh", "chromium", "--remote-debugging-pipe"]
        command += ["--headless", "--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run", "--no-proxy-server"]
        command += ["--disable-background-networking", "--disable-component-update", "--disable-sync"]
        command += [f"--user-data-dir={profile}", *options]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as browser:
            yield Tab(browser)
