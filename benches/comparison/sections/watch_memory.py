"""The memory that many watches add to one server, through etcd's API."""

from collections.abc import Iterator

from ..results import counted
from ..stores import store
from ..systems import System

WATCHES = 100_000
# The subject of the watches, the number of different keys, whether they are prefixes, and the number of streams.
SHAPES = (
    ("one key", 1, False, 30),
    ("a key each", WATCHES, False, 1),
    ("a key each", WATCHES, False, 10_000),
    ("a prefix each", WATCHES, True, 30),
)


def measure(system: System) -> Iterator[tuple[str, dict[str, float]]]:
    watches = system.scaled(WATCHES)
    for subject, keys, are_prefixes, full_streams in SHAPES:
        streams = system.scaled(full_streams)
        # Each shape gets new servers, because memory that an earlier one has freed would hide the growth.
        with store(system) as cluster:
            shape = {"keys": system.scaled(keys), "prefixes": str(are_prefixes).lower(), "clients": streams}
            figures = cluster.load("watch-memory", watches=watches, value_bytes=16, batch=100, **shape)
        row = f"{watches:,} watches of {subject}, {counted(streams, 'stream')}"
        yield row, {"waiting, MiB": figures["waiting_mib"], "after events, MiB": figures["after_events_mib"]}
