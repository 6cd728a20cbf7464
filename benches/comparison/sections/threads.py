"""Servers with several client threads, under the load of benches/light_load."""

import json
import os
from dataclasses import dataclass

from ..processes import Failure, process_seconds, run
from ..results import LEADER_CORES, RATE, counted
from ..stores import store
from ..systems import System, find_program

CORES = len(os.sched_getaffinity(0))
THREAD_COUNTS = [count for count in (1, 2, 4, 8, 16) if count <= max(2, CORES)]
# The load generator needs less than a quarter of the processor time of the leader.
GENERATOR_THREADS = max(1, CORES // 4)
CONNECTIONS = 32
KEYS = 1000
VALUE_BYTES = 256
WARM_UP_SECONDS = 0.1
# The row, the kind of call, and the concurrent calls per connection. Puts are last, because they leave work in the background.
LOADS = [("gets", "get", 16), ("pages of 100 keys", "page", 2), ("puts", "put", 16)]


@dataclass
class Usage:
    """The result of one load."""

    calls: int
    seconds: float
    leader_cpu_seconds: float


def variants(system):
    """Returns one system per number of client threads. A build without that option stays as it is."""
    if "--client-threads" not in run(system.program("raftkv"), "server", "--help"):
        return [system]
    return [
        System(f"{system.name}, {counted(count, 'thread')}", system.options, system.build, server_options=("--client-threads", count))
        for count in THREAD_COUNTS
    ]


def throughput(system):
    for servers in (1, 3):
        for row, usage in run_loads(system, servers):
            cores = usage.leader_cpu_seconds / usage.seconds
            yield f"{row}, {counted(servers, 'server')}", {RATE: usage.calls / usage.seconds, LEADER_CORES: cores}


def run_loads(system, servers):
    with store(system, servers) as cluster:
        cluster.fill(KEYS, VALUE_BYTES, clients=4, batch=100)
        leader = cluster.leader()
        pid = cluster.running[leader].pid
        for row, kind, calls in LOADS:
            light_load(system, cluster.port(leader), kind, calls, WARM_UP_SECONDS)
            before = process_seconds(pid)
            figures = light_load(system, cluster.port(leader), kind, calls, seconds=system.options.scale)
            after = process_seconds(pid)
            if not cluster.is_leader(leader):
                raise Failure(f"{system.name}: the leader has changed during the {row}")
            yield row, Usage(**figures, leader_cpu_seconds=after - before)


def light_load(system, port, kind, calls, seconds):
    options = f"""--port {port} --keys {KEYS} --value-bytes {VALUE_BYTES} --connections {CONNECTIONS} --calls {calls}
        --threads {GENERATOR_THREADS} --seconds {seconds}"""
    return json.loads(run(find_program(system.options.programs, "light_load"), kind, *options.split()))
