"""Work that a benchmark repeats while it measures something else."""

import threading
from typing import Self


class Sampler:
    """Calls `sample` in a thread, with a pause before each call, until the `with` block ends."""

    def __init__(self, pause_seconds: float) -> None:
        self.pause_seconds, self.stopped = pause_seconds, threading.Event()
        self.thread = threading.Thread(target=self.run, daemon=True)

    def run(self) -> None:
        while not self.stopped.wait(self.pause_seconds):
            self.sample()

    def sample(self) -> None:
        raise NotImplementedError

    def __enter__(self) -> Self:
        self.thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stopped.set()
        self.thread.join()
