"""Imitates slow links and disks on one machine, with the two C programs in this directory."""

import atexit
import contextlib
import functools
import shutil
import socket
import subprocess
import tempfile
from pathlib import Path

from ..processes import run


@contextlib.contextmanager
def slow_link(port, round_trip_ms):
    """Yields a port that leads to `port`, with half of this delay in each direction."""
    one_way_us = round(round_trip_ms * 1000 / 2)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        with subprocess.Popen([compiled("slow_link"), str(one_way_us), str(port)], stdin=listener) as relay:
            try:
                yield listener.getsockname()[1]
            finally:
                relay.kill()


def slow_disk(sync_ms):
    """Returns a prefix for a command. Each sync of that command takes this time, and writes nothing."""
    return [compiled("slow_disk"), round(sync_ms * 1000)]


@functools.cache
def compiled(name):
    directory = Path(tempfile.mkdtemp(prefix="raft-compare-"))
    atexit.register(shutil.rmtree, directory)
    run("cc", "-O2", "-Wall", "-Wextra", "-pthread", "-o", directory / name, Path(__file__).with_name(f"{name}.c"))
    return directory / name
