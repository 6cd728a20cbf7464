"""The CPU time of `raftkv chain export` beside that of `raftkv chain verify`, for a backup and for a server's directory."""

import resource
import subprocess
from collections.abc import Iterator
from pathlib import Path

from ..processes import Failure
from ..stores import store
from ..systems import System

# The number of keys, the size of a value, whether the values are random bytes, and the keys per write.
SHAPES = (
    (1_000_000, 256, False, 100),
    (100_000, 256, False, 1),
    (100_000, 256, True, 100),
    (2_000, 100_000, False, 1),
)


def measure(system: System) -> Iterator[tuple[str, dict[str, float]]]:
    for full_keys, value_bytes, is_binary, batch in SHAPES:
        keys = system.scaled(full_keys)
        with store(system, servers=1) as cluster:
            cluster.load("fill", clients=16, keys=keys, value_bytes=value_bytes, batch=batch, binary=str(is_binary).lower())
            cluster.settle()
            backup = cluster.dir / "backup"
            cluster.client("backup", backup)
            cluster.stop()
            values = f"{keys:,} {'binary' if is_binary else 'text'} values of {value_bytes:,} B"
            writes = "single puts" if batch == 1 else f"batches of {batch}"
            for source, path in (("backup", backup), ("directory", cluster.dir / "data/server-1")):
                verify = cpu_seconds(system, "verify", path)
                export = cpu_seconds(system, "export", path)
                yield f"{source}: {values}, {writes}", {"verify, CPU s": verify, "export, CPU s": export, "ratio": export / verify}


def cpu_seconds(system: System, command: str, path: Path) -> float:
    """Runs a subcommand of `raftkv chain`, and discards its output."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    arguments = [system.program("raftkv"), "chain", command, path]
    result = subprocess.run(arguments, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True, check=False)
    if result.returncode:
        raise Failure(f"chain {command} {path}: {result.stderr}")
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
