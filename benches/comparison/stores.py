"""Clusters of our store and of etcd. Both get their loads through gRPC, and other requests through the JSON gateway."""

import base64
import json
import os
import time

from .processes import Servers, http_json, run, timed
from .results import CPU, P99, RATE
from .systems import find_program


def store(system, servers=3):
    cluster = OurStore(system, f"--servers={servers}", *system.server_options) if system.build else Etcd(system)
    cluster.founders = range(1, servers + 1)
    return cluster


class Store(Servers):
    def port(self, id):
        return self.base_port + 10 + id

    def call(self, id, path, **body):
        return http_json(self.port(id), f"/v3/{path}", body)

    def is_leader(self, id):
        status = self.call(id, "maintenance/status")
        return status.get("leader") == status["header"]["member_id"]

    def pids(self):
        return ",".join(str(process.pid) for process in self.running.values())

    def load(self, kind, wrapper=(), **options):
        """Runs benches/load, as the last arguments of the command `wrapper`."""
        options["leader"] = options.get("leader") or self.port(self.leader())
        options["ports"] = ",".join(str(self.port(id)) for id in self.running)
        options["pids"] = self.pids()
        arguments = [f"--{name.replace('_', '-')}={value}" for name, value in options.items()]
        return json.loads(run(*wrapper, find_program(self.system.options.programs, "load"), kind, *arguments))

    def fill(self, keys, value_bytes, clients, batch=1):
        self.data = {"keys": keys, "value_bytes": value_bytes}
        self.load("fill", clients=clients, batch=batch, **self.data)
        self.settle()

    def requests(self, kind, clients, seconds, **options):
        """Measures renewals of leases, or puts or gets of the keys that `fill` has written."""
        figures = self.load(kind, clients=clients, seconds=self.system.scaled(seconds), **self.data, **options)
        return {RATE: figures["per_second"], P99: figures["p99_us"] / 1000, CPU: figures["cpu_us"]}

    def write_marker(self, id):
        """A server that has the newest marker has applied all earlier writes."""
        self.marker = encoded(os.urandom(8))
        self.wait_for("a write", lambda: self.call(id, "kv/put", key=encoded(b"marker"), value=self.marker))

    def wait_for_marker(self, id):
        def has_marker():
            response = self.call(id, "kv/range", key=encoded(b"marker"), serializable=True)
            return any(pair["value"] == self.marker for pair in response.get("kvs", []))

        self.wait_for(f"server {id} to catch up", has_marker)

    def settle(self):
        """Waits until all servers have applied the log, and none writes a snapshot."""
        self.write_marker(self.leader())
        for id in self.running:
            self.wait_for_marker(id)
        time.sleep(0.3)
        self.wait_for("the end of all snapshots", lambda: not any(self.dir.glob("data/*/receiving-*")))

    def idle_mib(self):
        # The history may exceed its limit for a second, and allocators return memory with a delay.
        time.sleep(2)
        return self.memory_mib()

    def restart_seconds(self):
        """A follower starts after `kill -9`. Its files are in the page cache."""
        self.settle()
        id = self.follower()
        self.kill(id)
        self.start(id)
        return timed(lambda: self.wait_for_marker(id))


class OurStore(Store):
    port_option = "--etcd-port"

    def command(self, id):
        # Builds get the same history, whatever their defaults are.
        history = ["env", "RAFT_HISTORY_MIB=8"] if self.system.options.builds else []
        return [*history, self.system.program("raftkv"), "server", id, "--base-port", self.base_port, self.port_option, self.port(id)]

    def client(self, *command):
        run(self.system.program("raftkv"), "client", "--base-port", self.base_port, "--timeout", 60, *command)

    def join_seconds(self, route=lambda port: port):
        """An empty server is added as a learner, and removed again. It and the others connect to `route(port)` instead of `port`."""
        id = 4
        addresses = {server: f"127.0.0.1:{route(self.base_port + server)}" for server in (*self.founders, id)}
        peers = ",".join(f"{founder}={addresses[founder]}" for founder in self.founders)
        self.start(id, "--join", f"--listen=127.0.0.1:{self.base_port + id}", f"--advertise={addresses[id]}", f"--peers={peers}")
        self.wait_for("the new server", lambda: self.call(id, "maintenance/status"))
        seconds = timed(lambda: self.client("add", id, addresses[id], "learner")) + timed(lambda: self.wait_for_marker(id))
        self.kill(id)
        self.client("remove", id)
        return seconds


class Etcd(Store):
    def command(self, id):
        peers = {founder: f"http://127.0.0.1:{self.base_port + founder}" for founder in self.founders}
        clients = f"http://127.0.0.1:{self.port(id)}"
        members = ",".join(f"{name}={url}" for name, url in peers.items())
        return f"""etcd --name {id} --initial-cluster {members} --logger zap --log-level error --quota-backend-bytes {8 << 30}
            --listen-peer-urls {peers[id]} --initial-advertise-peer-urls {peers[id]}
            --listen-client-urls {clients} --advertise-client-urls {clients}""".split()


def encoded(data):
    return base64.b64encode(data).decode()
