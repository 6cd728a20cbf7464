"""The time without writes after the leader has failed."""

import contextlib
import signal
import statistics
import subprocess
import threading
import time
from collections.abc import Callable, Iterator

from ..hosts import Hosts
from ..processes import Failure, http_json
from ..stores import Store, encoded, store
from ..systems import System
from .distances import LAYOUTS
from .groups import MANY

KILLS = 21
# etcd loses a write that it has forwarded to a dead leader, so each attempt is given up after this time.
ATTEMPT_SECONDS = 0.1
LOAD_CLIENTS = 4
ZONES = LAYOUTS[0]

Rows = Iterator[tuple[str, dict[str, float]]]
# Makes the leader fail, and returns the seconds until the next write.
Outage = Callable[[Store, int], float]


def measure(system: System) -> Rows:
    with store(system) as cluster:
        yield "`kill -9`, three servers, a write through a follower", outages(cluster, kill)
        if system.build:
            yield "`kill -9`, three servers, our client that was connected to the leader", outages(cluster, kill_under_client)
        yield "the leader freezes and closes nothing, as in a power cut", outages(cluster, freeze)
    with store(system, servers=5) as cluster:
        yield "`kill -9`, five servers", outages(cluster, kill)
    with store(system, ZONES.servers, ZONES.round_trip_ms, ZONES.sync_ms) as cluster:
        yield "`kill -9`, three zones under a steady write load", outages(cluster, kill_under_load)
    if system.build:
        with Hosts(system, system.scaled(MANY)) as hosts:
            seconds = [kill_host(hosts) for _ in range(system.scaled(KILLS))]
            yield f"`kill -9`, {len(hosts.groups)} groups, until all accept writes", figures(seconds)


def outages(cluster: Store, outage: Outage) -> dict[str, float]:
    seconds = []
    for _ in range(cluster.system.scaled(KILLS)):
        cluster.settle()
        leader = cluster.leader()
        seconds.append(outage(cluster, leader))
        cluster.kill(leader)
        cluster.start(leader)
    return figures(seconds)


def figures(seconds: list[float]) -> dict[str, float]:
    return {"median, ms": 1000 * statistics.median(seconds), "worst, ms": 1000 * max(seconds)}


def kill(cluster: Store, leader: int) -> float:
    follower = cluster.follower()
    return after_signal(cluster, leader, signal.SIGKILL, lambda: write(cluster, follower))


def freeze(cluster: Store, leader: int) -> float:
    follower = cluster.follower()
    return after_signal(cluster, leader, signal.SIGSTOP, lambda: write(cluster, follower))


def kill_under_client(cluster: Store, leader: int) -> float:
    command = [str(cluster.system.program("raftkv")), "client", "--base-port", str(cluster.base_port)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as client:

        def put() -> None:
            print("put 'key' 1", file=client.stdin, flush=True)
            if not (reply := next(iter(client.stdout or ()), "")).startswith("success"):
                raise Failure(f"the client of {cluster.system.name} has printed: {reply}")

        put()
        return after_signal(cluster, leader, signal.SIGKILL, put)


def kill_under_load(cluster: Store, leader: int) -> float:
    """The load goes through both followers, so it continues during the election."""
    followers = [id for id in cluster.running if id != leader]
    has_ended = threading.Event()

    def keep_writing(id: int) -> None:
        while not has_ended.is_set():
            write(cluster, id)

    clients = [threading.Thread(target=keep_writing, args=[followers[number % 2]]) for number in range(LOAD_CLIENTS)]
    for client in clients:
        client.start()

    def close_link_and_write() -> None:
        # The relay stands for the leader's machine, which refuses connections from now on.
        cluster.links[leader].stop()
        write(cluster, followers[0])

    try:
        time.sleep(0.3)
        seconds = after_signal(cluster, leader, signal.SIGKILL, close_link_and_write)
        cluster.links[leader].start()
        return seconds
    finally:
        has_ended.set()
        for client in clients:
            client.join()


def after_signal(cluster: Store, leader: int, number: signal.Signals, action: Callable[[], None]) -> float:
    start = time.monotonic()
    cluster.running[leader].send_signal(number)
    action()
    return time.monotonic() - start


def write(cluster: Store, id: int) -> None:
    body = {"key": encoded(b"key"), "value": encoded(bytes(256))}
    for _ in range(600):
        with contextlib.suppress(OSError):
            http_json(cluster.port(id), "/v3/kv/put", body, timeout=ATTEMPT_SECONDS)
            return
    raise Failure(f"server {id} of {cluster.system.name} accepts no write")


def kill_host(hosts: Hosts) -> float:
    hosts.running[1].kill()
    [seconds] = hosts.request([2], "write", groups=hosts.led_by(1))
    hosts.kill(1)
    hosts.start(1)
    hosts.open([1], hosts.groups)
    hosts.wait_for_balance()
    return max(seconds)
