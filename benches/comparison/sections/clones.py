"""Tasks that each keep a `KvClient`, and tasks that clone one for each write."""

import json
from collections.abc import Iterator

from ..processes import Failure, run
from ..results import RATE
from ..stores import store
from ..systems import System

TASKS = 64
SECONDS = 2
ROWS = {"each keeps a client": (), "a clone for each write": ("--clone",)}


def measure(system: System) -> Iterator[tuple[str, dict[str, float]]]:
    bench = (system.program("raftkv"), "client", "bench")
    known_options = run(*bench, "--help")
    for row, options in ROWS.items():
        if not all(option in known_options for option in options):
            continue
        # Each row gets a new cluster, so that their order doesn't matter.
        with store(system) as cluster:
            cluster.leader()
            load = ("--clients", TASKS, "--seconds", SECONDS, "--base-port", cluster.base_port)
            result = json.loads(run(*bench, *load, *options, "--json"))
        if result["failed"]:
            raise Failure(f"{system.name}: {result['failed']} writes have failed")
        yield f"{TASKS} tasks, {row}", {RATE: result["answered"]["puts"]["per_second"]}
