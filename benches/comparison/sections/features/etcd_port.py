"""The calls of etcd's API, through the leader's JSON gateway."""

import contextlib
import http.client
import json
from functools import partial

from ...processes import DEADLINE_SECONDS, Failure
from ...stores import Store, encoded
from ...systems import System
from . import keys
from .timing import REPEATS, Rows, row

LEASE_SECONDS = 600
LEASED_KEYS = 10_000


def measure(system: System) -> Rows:
    with keys.cluster_of(system) as cluster:
        leader = cluster.leader()
        yield from ranges(cluster, leader, "small", keys.SMALL)
        yield from ranges(cluster, leader, "large", system.scaled(keys.LARGE))
        yield from leases_and_locks(cluster, leader)
        yield from logins(cluster, leader)


def ranges(cluster: Store, leader: int, prefix: str, count: int) -> Rows:
    call = partial(cluster.call, leader)
    selected = keys.below(prefix)
    read = partial(call, "kv/range", **selected)
    start = int(read()["header"]["revision"]) + 1
    yield row(f"gateway: txns that put {count:,} keys", cluster, partial(keys.fill, cluster, leader, prefix, count))
    cluster.settle()
    calls = {
        "range of": read,
        "keys-only range of": partial(read, keys_only=True),
        "10 greatest values of": partial(read, sort_target="VALUE", sort_order="DESCEND", limit=10),
        "watch that replays the puts of": partial(watch, cluster.port(leader), count, start_revision=start, **selected),
        "delete of": partial(call, "kv/deleterange", **selected),
    }
    for name, request in calls.items():
        yield row(f"gateway: {name} {count:,} keys", cluster, request)


def watch(port: int, events: int, **request: object) -> None:
    """Returns once this many events have arrived."""
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=DEADLINE_SECONDS)) as connection:
        connection.request("POST", "/v3/watch", json.dumps({"create_request": request}))
        for line in connection.getresponse():
            if b'"canceled":true' in line:
                break
            events -= line.count(b'"kv"')
            if events <= 0:
                return
    raise Failure(f"a watch has ended {events} events early")


def leases_and_locks(cluster: Store, leader: int) -> Rows:
    call = partial(cluster.call, leader)
    grant = partial(call, "lease/grant", TTL=LEASE_SECONDS)
    lease = int(grant()["ID"])

    def lock() -> None:
        call("lock/unlock", key=call("lock/lock", name=encoded(b"lock"), lease=lease)["key"])

    def elect() -> None:
        call("election/resign", leader=call("election/campaign", name=encoded(b"election"), lease=lease)["leader"])

    yield row("gateway: lease grant", cluster, grant, REPEATS)
    yield row("gateway: lock and unlock", cluster, lock, REPEATS)
    yield row("gateway: campaign and resign", cluster, elect, REPEATS)

    count = cluster.system.scaled(LEASED_KEYS)
    keys.fill(cluster, leader, "leased", count, lease)
    cluster.settle()
    yield row(f"gateway: list of a lease's {count:,} keys", cluster, partial(call, "lease/timetolive", ID=lease, keys=True))
    yield row(f"gateway: revoke of a lease with {count:,} keys", cluster, partial(call, "lease/revoke", ID=lease))


def logins(cluster: Store, leader: int) -> Rows:
    call = partial(cluster.call, leader)
    yield row("gateway: user add", cluster, partial(call, "auth/user/add", name="root", password="root"))
    call("auth/role/add", name="root")
    call("auth/user/grant", user="root", role="root")
    call("auth/enable")
    yield row("gateway: login", cluster, partial(call, "auth/authenticate", name="root", password="root"), REPEATS)
