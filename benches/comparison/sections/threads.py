"""Servers with several client threads, under the load of benches/light_load."""

import json
import os
from dataclasses import dataclass

from ..processes import Failure, run
from ..results import CALCULATED, LEADER_CORES, RATE, counted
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
    # The processor time of the leader, by the end of the name of a thread. Threads with the same name are added up.
    thread_seconds: dict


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
            cores = sum(usage.thread_seconds.values()) / usage.seconds
            yield f"{row}, {counted(servers, 'server')}", {RATE: usage.calls / usage.seconds, LEADER_CORES: cores}


def costs(system):
    """The processor time per call of each kind of thread on the leader, and the limits that follow for larger machines."""
    with_most_threads = variants(system)[-1]
    for row, usage in run_loads(with_most_threads, servers=3):
        cpu_us = {name: seconds * 1e6 / usage.calls for name, seconds in usage.thread_seconds.items()}
        total = sum(cpu_us.values())
        clients = cpu_us["-clients"]
        event_loop = cpu_us[""]
        machine = cpu_us.get("-machine", 0)
        others = total - clients - event_loop - machine
        yield row, {"all client threads, µs": clients, "event loop, µs": event_loop, "state machine, µs": machine, "other threads, µs": others}
        for cores in (4, 8, 16):
            # The default of `raftkv server`.
            client_threads = cores // 2
            # The limit is reached when one thread fills its core, or all threads fill the machine.
            bottleneck_us = max(clients / client_threads, event_loop, machine, total / cores)
            yield row, {f"{CALCULATED} limit on {cores} cores, per second": round(1e6 / bottleneck_us, -3)}


def run_loads(system, servers):
    with store(system, servers) as cluster:
        cluster.fill(KEYS, VALUE_BYTES, clients=4, batch=100)
        leader = cluster.leader()
        for row, kind, calls in LOADS:
            light_load(system, cluster.port(leader), kind, calls, WARM_UP_SECONDS)
            before = cluster.thread_seconds(leader)
            figures = light_load(system, cluster.port(leader), kind, calls, seconds=system.options.scale)
            after = cluster.thread_seconds(leader)
            if not cluster.is_leader(leader):
                raise Failure(f"{system.name}: the leader has changed during the {row}")
            after.subtract(before)
            yield row, Usage(**figures, thread_seconds={name.removeprefix(f"raft-{leader}"): seconds for name, seconds in after.items()})


def light_load(system, port, kind, calls, seconds):
    options = f"""--port {port} --keys {KEYS} --value-bytes {VALUE_BYTES} --connections {CONNECTIONS} --calls {calls}
        --threads {GENERATOR_THREADS} --seconds {seconds}"""
    return json.loads(run(find_program(system.options.programs, "light_load"), kind, *options.split()))
