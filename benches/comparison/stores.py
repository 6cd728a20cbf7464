"""Clusters of our store and of etcd. Both get their loads through gRPC, and other requests through the JSON gateway."""

import base64
import functools
import json
import os
import time

from .imitation import SlowLink, slow_disk
from .processes import Servers, http_json, run, timed
from .results import CPU, P99, RATE
from .systems import find_program


def store(system, servers=3, round_trip_ms=None, sync_ms=None):
    cluster = OurStore(system, f"--servers={servers}", *system.server_options) if system.build else Etcd(system)
    cluster.founders = range(1, servers + 1)
    cluster.round_trip_ms = round_trip_ms
    cluster.sync_ms = sync_ms
    return cluster


class Store(Servers):
    # The imitated times of the links between the founders, and of the disks. `None` leaves the real ones.
    round_trip_ms = None
    sync_ms = None

    @functools.cached_property
    def links(self) -> dict[int, SlowLink]:
        """The slow link to each founder. The first use starts them."""
        return {id: self.enter_context(SlowLink(self.base_port + id, self.round_trip_ms)) for id in self.founders}

    @property
    def addresses(self):
        """The addresses at which the founders reach each other."""
        return {id: f"127.0.0.1:{self.links[id].port if self.round_trip_ms else self.base_port + id}" for id in self.founders}

    def command(self, id):
        disk = slow_disk(self.sync_ms) if self.sync_ms else []
        return [*disk, *self.server_command(id)]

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
        """Runs benches/load, as the last arguments of the command `wrapper`. The default of `port` is that of the leader."""
        options["port"] = options.get("port") or self.port(self.leader())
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

    def server_command(self, id):
        # Builds get the same history, whatever their defaults are.
        history = ["env", "RAFT_HISTORY_MIB=8"] if self.system.options.builds else []
        command = [*history, self.system.program("raftkv"), "server", id, "--base-port", self.base_port, self.port_option, self.port(id)]
        if self.round_trip_ms:
            peers = ",".join(f"{founder}={address}" for founder, address in self.addresses.items())
            command += [f"--listen=127.0.0.1:{self.base_port + id}", f"--peers={peers}"]
        return command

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
    def server_command(self, id):
        peers = {founder: f"http://{address}" for founder, address in self.addresses.items()}
        clients = f"http://127.0.0.1:{self.port(id)}"
        members = ",".join(f"{name}={url}" for name, url in peers.items())
        return f"""etcd --name {id} --initial-cluster {members} --logger zap --log-level error --quota-backend-bytes {8 << 30}
            --listen-peer-urls http://127.0.0.1:{self.base_port + id} --initial-advertise-peer-urls {peers[id]}
            --listen-client-urls {clients} --advertise-client-urls {clients}""".split()


def encoded(data):
    return base64.b64encode(data).decode()
