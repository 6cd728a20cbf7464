"""The load from which `.ci/pgo` takes its profile.

The compiler optimizes the code that this load runs often for speed, and the rest for size. So each common kind of call
needs a load here: on all three ports, on the leader and on a follower, and with small and large values.
"""

import itertools

from ..processes import run, timed
from ..stores import OurStore, encoded
from . import grpc, redis, threads

# The number of keys, the size of a value, and the numbers of clients.
SIZES = [(10_000, 256, (1, 64)), (2000, 10_000, (64,)), (20, 1_000_000, (4,))]


class AllPorts(OurStore):
    def redis_port(self, id):
        return self.base_port + 20 + id

    def server_command(self, id):
        return [*super().server_command(id), "--resp-port", self.redis_port(id)]


class WithTls(OurStore):
    """Servers with certificates. Of the load generators, only our own client has TLS."""

    def server_command(self, id):
        if not (self.dir / "certs").exists():
            run(self.system.program("raftkv"), "server", "certs", self.dir / "certs")
        return [*super().server_command(id), "--tls", self.dir / f"certs/server-{id}.pem"]

    def prepare(self):
        self.client("--tls", self.dir / "certs/operator.pem", "put", 0, 0)


def measure(system):
    plain = (many_connections, etcd_port, conditional_writes, lists_and_watches, users, redis_port, own_port)
    for servers, train in [*((AllPorts, train) for train in plain), (WithTls, own_port_with_tls)]:
        with servers(system) as cluster:
            yield train.__name__.replace("_", " "), {"seconds": timed(lambda: train(cluster))}
            # A killed server writes no profile.
            cluster.stop()


def many_connections(cluster):
    cluster.fill(threads.KEYS, threads.VALUE_BYTES, clients=4, batch=100)
    for id in (cluster.leader(), cluster.follower()):
        for _, kind, calls in threads.LOADS:
            threads.light_load(cluster.system, cluster.port(id), kind, calls, seconds=cluster.system.scaled(2))


def etcd_port(cluster):
    for keys, value_bytes, client_counts in SIZES:
        cluster.fill(keys, value_bytes, clients=16)
        for id, kind, clients in itertools.product((cluster.leader(), cluster.follower()), ("put", "get"), client_counts):
            cluster.requests(kind, clients, seconds=1, port=cluster.port(id))
    # A restart reads the snapshot and the log.
    cluster.client("snapshot")
    cluster.settle()
    cluster.stop()
    for id in cluster.founders:
        cluster.start(id)
    cluster.settle()


def conditional_writes(cluster):
    """Updates a key as Kubernetes does, but through the JSON gateway."""
    key = encoded(b"object")
    put = {"request_put": {"key": key, "value": encoded(bytes(grpc.LARGE_BYTES))}}
    get = {"request_range": {"key": key}}
    revision = 0
    for id in (cluster.leader(), cluster.follower()):
        for _ in range(cluster.system.scaled(1000)):
            unchanged = {"key": key, "target": "MOD", "mod_revision": revision}
            revision = cluster.call(id, "kv/txn", compare=[unchanged], success=[put], failure=[get])["header"]["revision"]


def lists_and_watches(cluster):
    for id in (cluster.leader(), cluster.follower()):
        # Each batch is a Txn. This also restores the keys that were deleted beside the last list.
        cluster.fill(20_000, 1500, clients=4, batch=100)
        for kind in ("count", "list"):
            cluster.load(kind, port=cluster.port(id), **cluster.data)
    for keys in (1, 1000):
        cluster.load("watch", clients=1000, keys=keys, value_bytes=256, seconds=cluster.system.scaled(2))
    cluster.requests("renew", 64, seconds=1)


def users(cluster):
    grpc.fill(cluster, grpc.SMALL_BYTES)
    leader = cluster.leader()
    grpc.enable_users(cluster, leader, "bench")
    for kind in ("put", "get"):
        cluster.requests(kind, 64, seconds=1, user="bench", port=cluster.port(leader))


def redis_port(cluster):
    for id in (cluster.leader(), cluster.follower()):
        for command, clients, pipeline, requests in redis.LOADS:
            redis.benchmark(cluster.redis_port(id), command, clients, pipeline, cluster.system.scaled(requests))


def own_port(cluster, *tls):
    # Our client finds the leader by itself.
    for keys, value_bytes, client_counts in SIZES:
        for clients in client_counts:
            options = f"--base-port {cluster.base_port} --keys {keys} --size {value_bytes} --clients {clients} --read-ratio 0.5 --seconds 1"
            run(cluster.system.program("raftkv"), "client", "bench", *options.split(), *tls)


def own_port_with_tls(cluster):
    own_port(cluster, "--tls", cluster.dir / "certs/operator.pem")
