"""The program of `cargo install` beside the one that `.ci/pgo` builds with a profile."""

from ..processes import ROOT, Failure
from ..results import RATE
from ..stores import store
from ..systems import System
from . import grpc, redis, threads


def peers(options):
    build = ROOT / "target/pgo"
    if not (build / "raftkv").exists():
        raise Failure("there is no program with a profile: run .ci/pgo")
    return [System("ours with a profile", options, build)]


def measure(system):
    with_most_threads = threads.variants(system)[-1]
    for row, usage in threads.run_loads(with_most_threads, servers=1):
        yield f"1 server: {row}, {threads.CONNECTIONS} connections", {RATE: usage.calls / usage.seconds}
    with store(system) as cluster:
        grpc.fill(cluster, grpc.SMALL_BYTES)
        for row, figures in grpc.puts_and_gets(cluster):
            yield f"3 servers: {row}", {RATE: figures[RATE]}
    for row, figures in redis.measure(system):
        if "64 clients" in row:
            yield f"3 servers: {row}", {RATE: figures[RATE]}
