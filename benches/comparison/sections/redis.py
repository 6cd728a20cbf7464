"""The Redis port of our leader, and one Redis server that syncs every write."""

import csv
import subprocess

from ..processes import Servers, run
from ..results import CPU, P99, RATE, counted
from ..stores import OurStore
from ..systems import installed

# The command, the clients, the requests per pipeline, and a number of requests that takes about a second.
LOADS = [
    ("SET", 1, 1, 2_000),
    ("SET", 16, 1, 15_000),
    ("SET", 64, 1, 30_000),
    ("SET", 256, 1, 40_000),
    ("SET", 64, 16, 150_000),
    ("GET", 1, 1, 10_000),
    ("GET", 16, 1, 40_000),
    ("GET", 64, 1, 50_000),
    ("GET", 256, 1, 50_000),
    ("GET", 64, 16, 500_000),
]


class RedisPort(OurStore):
    port_option = "--resp-port"

    def is_leader(self, id):
        return "raft_role:leader" in info(self.port(id))


class Redis(Servers):
    founders = (1,)

    def port(self, id):
        return self.base_port + id

    def command(self, id):
        options = f"--bind 127.0.0.1 --port {self.port(id)} --logfile {id}.log --appendonly yes --appendfsync always"
        return ["redis-server", *options.split(), "--save", ""]

    def is_leader(self, id):
        return "aof_enabled:1" in info(self.port(id))


def peers(options):
    return [installed("Redis", "redis-server", options)]


def measure(system):
    with RedisPort(system) if system.build else Redis(system) as cluster:
        for command, clients, pipeline, requests in LOADS:
            requests = system.scaled(requests)
            port = cluster.port(cluster.leader())
            cpu_before = sum(cluster.cpu_seconds())
            figures = benchmark(port, command, clients, pipeline, requests)
            cpu_us = (sum(cluster.cpu_seconds()) - cpu_before) * 1e6 / requests
            row = f"{command}, {counted(clients, 'client')}" + (f", pipelines of {pipeline}" if pipeline > 1 else "")
            yield row, {RATE: float(figures["rps"]), P99: float(figures["p99_latency_ms"]), CPU: cpu_us}


def benchmark(port, command, clients, pipeline, requests):
    options = f"--csv -d 256 -r 10000 -p {port} -t {command} -c {clients} -P {pipeline} -n {requests}"
    [figures] = csv.DictReader(run("redis-benchmark", *options.split()).splitlines())
    return figures


def info(port):
    return subprocess.run(["redis-cli", "-p", str(port), "info"], capture_output=True, text=True).stdout
