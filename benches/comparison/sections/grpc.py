"""The store, through etcd's API."""

from ..imitation import slow_link
from ..processes import Failure
from ..results import JOIN, MEMORY, P50, P99, PUT_RATE, RATE, RESTART, counted
from ..stores import OurStore, encoded, store
from ..systems import installed

SMALL_BYTES = 256
# Like a typical object of Kubernetes.
LARGE_BYTES = 2000
# The number of keys, the size of a value, and the number of clients.
SIZES = [(10_000, 256, 256), (100_000, 256, 256), (1_000_000, 256, 256), (3_000_000, 256, 256), (100_000, 10_000, 64)]


def peers(options):
    return [installed("etcd", "etcd", options)]


def small(system):
    with store(system) as cluster:
        fill(cluster, SMALL_BYTES)
        yield from puts_and_gets(cluster)
        for row, figures in puts_and_gets(cluster, port=cluster.port(cluster.follower())):
            yield f"{row}, through a follower", figures


def beside_etcd(system):
    with store(system) as cluster:
        fill(cluster, LARGE_BYTES)
        for clients in (1, 64):
            yield f"gets of 2 kB, {counted(clients, 'client')}", cluster.requests("get", clients, seconds=2)
    with store(system) as cluster:
        fill(cluster, SMALL_BYTES)
        yield from puts_and_gets(cluster)
        leader = cluster.leader()
        enable_users(cluster, leader, "bench")
        for kind in ("put", "get"):
            yield f"{kind}s, 64 clients, users on", cluster.requests(kind, 64, seconds=2, user="bench", port=cluster.port(leader))


def fill(cluster, value_bytes):
    cluster.fill(10_000, value_bytes, clients=4, batch=100)


def puts_and_gets(cluster, **options):
    for kind in ("put", "get"):
        for clients in (1, 64):
            yield f"{kind}s, {counted(clients, 'client')}", cluster.requests(kind, clients, seconds=2, **options)


def enable_users(cluster, id, user):
    """The user is not root, so each request is compared with its permissions."""
    for name in ("root", user):
        cluster.call(id, "auth/user/add", name=name, password=name)
        cluster.call(id, "auth/role/add", name=name)
        cluster.call(id, "auth/user/grant", user=name, role=name)
    cluster.call(id, "auth/role/grant", name=user, perm={"permType": "READWRITE", "key": encoded(b"a"), "range_end": encoded(b"z")})
    cluster.call(id, "auth/enable")


def watches(system):
    with store(system) as cluster:
        for keys in (1, 1000):
            figures = cluster.load("watch", clients=1000, keys=keys, value_bytes=256, seconds=system.scaled(1))
            yield f"1,000 watchers on {counted(keys, 'key')}", {P50: figures["p50_us"] / 1000, P99: figures["p99_us"] / 1000}


def renewals(system):
    with store(system) as cluster:
        fill(cluster, SMALL_BYTES)
        for clients in (1, 64):
            yield f"renewals, {counted(clients, 'client')}", cluster.requests("renew", clients, seconds=1)


def sizes(system):
    for keys, value_bytes, clients in SIZES:
        with store(system) as cluster:
            # Batches would be faster, but unfair: etcd keeps a fixed number of requests in memory, whatever their size.
            cluster.fill(system.scaled(keys), value_bytes, clients=4 * clients)
            row = contents(cluster)
            yield row, {MEMORY: cluster.idle_mib()}
            yield row, {RESTART: cluster.restart_seconds()}
            if system.build:
                yield row, {JOIN: cluster.join_seconds()}
            yield row, {PUT_RATE: cluster.requests("put", clients, seconds=10)[RATE]}


def many_keys(system):
    with store(system) as cluster:
        cluster.fill(system.scaled(1_000_000), 256, clients=16, batch=100)
        yield contents(cluster), {MEMORY: cluster.idle_mib(), JOIN: cluster.join_seconds()}
        yield "overwrites among them, 256 clients", cluster.requests("put", 256, seconds=8) | {MEMORY: cluster.memory_mib()}


def large_values(system):
    with store(system) as cluster:
        cluster.fill(system.scaled(100_000), 10_000, clients=16, batch=16)
        row = f"overwrites among {contents(cluster)}, 64 clients"
        yield row, cluster.requests("put", 64, seconds=10) | {MEMORY: cluster.memory_mib()}
        cluster.settle()
        follower = cluster.port(cluster.follower())
        yield f"{row}, through a follower", cluster.requests("put", 64, seconds=10, port=follower) | {MEMORY: cluster.memory_mib()}


def long_link(system):
    keys = system.scaled(4000)
    megabytes = keys / 100
    # By default, the leader would keep a log of this size, and send that instead.
    with OurStore(system, "--snapshot-mib=1") as cluster:
        cluster.fill(keys, 10_000, clients=16)
        cluster.client("snapshot")
        cluster.settle()
        seconds = cluster.join_seconds(route=lambda port: cluster.enter_context(slow_link(port, round_trip_ms=100)))
        if "received a snapshot" not in cluster.log(4):
            raise Failure(f"the new server has received no snapshot. The log of the leader:\n{cluster.log(cluster.leader())}")
        yield f"a snapshot of {megabytes:g} MB, with a round trip of 100 ms", {"MB per second": megabytes / seconds}


def contents(cluster):
    return "{keys:,} keys of {value_bytes:,} B".format(**cluster.data)
