"""Measures the elapsed time and the CPU time of a call."""

import resource
import subprocess
from collections.abc import Callable, Iterator

from ...processes import DEADLINE_SECONDS, Failure, Servers, timed

Row = tuple[str, dict[str, float]]
Rows = Iterator[Row]

# A quick call is repeated this often, and its row has the mean.
REPEATS = 10


def row(name: str, cluster: Servers, call: Callable[[], object], repeats: int = 1) -> Row:
    """The CPU time includes the servers and the client programs, but not this script."""
    cpu_before = cpu_seconds(cluster)
    seconds = sum(timed(call) for _ in range(repeats))
    cpu = cpu_seconds(cluster) - cpu_before
    return name, {"ms": seconds * 1000 / repeats, "CPU, ms": cpu * 1000 / repeats}


def cpu_seconds(cluster: Servers) -> float:
    # This counts only children that have ended, so the running servers aren't counted twice.
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return sum(cluster.cpu_seconds()) + children.ru_utime + children.ru_stime


def run_with_input(*command: object, stdin: bytes = b"") -> bytes:
    """Returns a program's binary output, and drops its remarks unless it fails."""
    words = [str(word) for word in command]
    result = subprocess.run(words, input=stdin, capture_output=True, timeout=DEADLINE_SECONDS, check=False)
    if result.returncode:
        raise Failure(f"{' '.join(words)}: {(result.stderr or result.stdout)[-1000:].decode(errors='replace')}")
    return result.stdout
