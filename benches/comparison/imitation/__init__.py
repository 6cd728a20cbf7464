"""Imitates slow links and disks on one machine, with the two C programs in this directory."""

import atexit
import contextlib
import functools
import math
import shutil
import socket
import subprocess
import tempfile
from pathlib import Path

from ..processes import run


@contextlib.contextmanager
def slow_link(port, round_trip_ms):
    """Yields a port that leads to `port`, with half of this delay in each direction."""
    with SlowLink(port, round_trip_ms) as link:
        yield link.port


class SlowLink(contextlib.AbstractContextManager):
    """A relay from `self.port` to `target`. While it's stopped, its port refuses connections."""

    def __init__(self, target: int, round_trip_ms: float) -> None:
        self.command = [compiled("slow_link"), str(round(round_trip_ms * 1000 / 2)), str(target)]
        self.port = 0
        self.start()

    def start(self) -> None:
        with socket.create_server(("127.0.0.1", self.port)) as listener:
            self.port = listener.getsockname()[1]
            self.relay = subprocess.Popen(self.command, stdin=listener)

    def stop(self) -> None:
        self.relay.kill()
        self.relay.wait()

    def __exit__(self, *_: object) -> None:
        self.stop()


def slow_disk(sync_ms, syncs_per_second=math.inf):
    """Returns a prefix for a command. Each sync of that command takes this time, and writes nothing."""
    return [compiled("slow_disk"), round(sync_ms * 1000), round(1e6 / syncs_per_second)]


@functools.cache
def compiled(name):
    directory = Path(tempfile.mkdtemp(prefix="raft-compare-"))
    atexit.register(shutil.rmtree, directory)
    run("cc", "-O2", "-Wall", "-Wextra", "-pthread", "-o", directory / name, Path(__file__).with_name(f"{name}.c"))
    return directory / name
