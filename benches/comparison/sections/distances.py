"""The latency of calls at random times, with the links and disks of several zones or regions."""

from dataclasses import dataclass

from ..processes import Failure
from ..results import LIMIT, P50, P99
from ..stores import store
from ..systems import System
from . import grpc

KEYS = 1000
PUT = "put"
GET = "get"
GET_BESIDE_PUTS = "get beside puts"
READ_RATIOS = {PUT: 0, GET: 1, GET_BESIDE_PUTS: 0.5}
LEADER = "the leader"
FOLLOWER = "a follower"
OTHER_FOLLOWER = "the other follower"


@dataclass
class Load:
    call: str
    server: str
    per_second: int = 500


@dataclass
class Layout:
    name: str
    servers: int
    round_trip_ms: int
    sync_ms: int
    loads: list

    def row(self, load):
        return f"{self.name}, {load.per_second:,} per second: {load.call} on {load.server}"

    def limit_ms(self, load):
        """The time of the round trips and the sync that a call needs, without leases, if only the leader commits."""
        # The leader needs one round trip to a quorum, and a follower needs another one to the leader.
        round_trips = 1 if load.server == LEADER else 2
        if load.call == PUT:
            # All servers can sync at the same time.
            return round_trips * self.round_trip_ms + self.sync_ms
        # Of three servers, the leader and the follower that asks are a quorum already.
        if self.servers == 3:
            return self.round_trip_ms
        return round_trips * self.round_trip_ms


def on_both_roles(*calls, per_second=500):
    return [Load(call, server, per_second) for call in calls for server in (LEADER, FOLLOWER)]


def in_regions(per_second):
    return [
        *on_both_roles(PUT, GET, per_second=per_second),
        Load(GET, OTHER_FOLLOWER, per_second),
        *on_both_roles(GET_BESIDE_PUTS, per_second=per_second),
    ]


LAYOUTS = [
    Layout("3 zones", 3, round_trip_ms=1, sync_ms=2, loads=on_both_roles(PUT, GET, GET_BESIDE_PUTS)),
    Layout("3 zones, slow disks", 3, round_trip_ms=1, sync_ms=10, loads=on_both_roles(PUT, GET_BESIDE_PUTS)),
    Layout("3 regions", 3, round_trip_ms=30, sync_ms=1, loads=in_regions(500) + in_regions(3000)),
    Layout("5 regions", 5, round_trip_ms=30, sync_ms=1, loads=[Load(GET, FOLLOWER), Load(GET_BESIDE_PUTS, FOLLOWER)]),
]


def peers(options):
    return [*grpc.peers(options), System(LIMIT, options)]


def measure(system):
    for layout in LAYOUTS:
        if system.name == LIMIT:
            yield from ((layout.row(load), {P50: layout.limit_ms(load)}) for load in layout.loads)
        else:
            yield from run_loads(system, layout)


def run_loads(system, layout):
    with store(system, layout.servers, layout.round_trip_ms, layout.sync_ms) as cluster:
        cluster.fill(KEYS, grpc.SMALL_BYTES, clients=4, batch=100)
        leader = cluster.leader()
        followers = sorted(cluster.running.keys() - {leader})
        ids = {LEADER: leader, FOLLOWER: followers[0], OTHER_FOLLOWER: followers[1]}
        for load in layout.loads:
            row = layout.row(load)
            port = cluster.port(ids[load.server])
            figures = cluster.load(
                "arrivals", port=port, per_second=load.per_second, read_ratio=READ_RATIOS[load.call], seconds=system.options.scale, **cluster.data
            )
            # A column of failures would not do: the median of the runs could hide them.
            if errors := figures["errors"]:
                raise Failure(f"{system.name}, {row}: {len(errors)} calls have failed. The first error: {errors[0]}")
            if not cluster.is_leader(leader):
                raise Failure(f"{system.name}, {row}: the leader has changed")
            latency = figures["puts" if load.call == PUT else "gets"]
            yield row, {P50: latency["p50_us"] / 1000, P99: latency["p99_us"] / 1000}
