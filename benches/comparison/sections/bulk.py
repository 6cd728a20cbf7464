"""The rate of bulk writes on short and long links. Each load begins on an idle cluster."""

import dataclasses
import time
from collections.abc import Iterator

from ..stores import store
from ..systems import System

VALUE_BYTES = 1_000_000
CLIENTS = 48
# A round trip of 0 leaves the real link.
ROUND_TRIPS_MS = (0, 100, 500)
# The first load is a burst that the clients send at once. The second takes many round trips.
MEGABYTES = (16, 128)
IDLE_SECONDS = 1.5


def measure(system: System) -> Iterator[tuple[str, dict[str, float]]]:
    for round_trip_ms in ROUND_TRIPS_MS:
        election_timeout_ms = max(1000, 4 * round_trip_ms)
        options = (f"--election-timeout-ms={election_timeout_ms}",)
        ours = dataclasses.replace(system, server_options=options)
        link = f"a round trip of {round_trip_ms} ms" if round_trip_ms else "loopback"
        with store(ours, round_trip_ms=round_trip_ms) as cluster:
            for role, server in (("the leader", cluster.leader()), ("a follower", cluster.follower())):
                for megabytes in map(system.scaled, MEGABYTES):
                    cluster.settle()
                    time.sleep(IDLE_SECONDS)
                    load = {"clients": CLIENTS, "keys": megabytes, "value_bytes": VALUE_BYTES}
                    seconds = cluster.load("fill", port=cluster.port(server), **load)["seconds"]
                    yield f"{link}, {megabytes} MB through {role}", {"MB per second": megabytes / seconds}
