"""A cluster with an etcd port, and the keys that the survey reads from it."""

from ...stores import Etcd, OurStore, Store, encoded
from ...systems import System

SMALL = 1000
LARGE = 100_000
TXN_PUTS = 1000
VALUE_BYTES = 100


def cluster_of(system: System) -> Store:
    """etcd gets our limit for the size of a transaction. Every build gets a history that holds all of the writes."""
    return OurStore(system, "--history-mib=256") if system.build else Etcd(system, "--max-txn-ops=4096")


def fill(cluster: Store, server: int, prefix: str, count: int, lease: int = 0) -> None:
    """Writes keys below `prefix/`, whose values aren't in the order of the keys."""
    for first in range(0, count, TXN_PUTS):
        puts = [put(prefix, number, lease) for number in range(first, min(count, first + TXN_PUTS))]
        cluster.call(server, "kv/txn", success=puts)


def put(prefix: str, number: int, lease: int) -> dict[str, object]:
    value = str(number * 7919 % 100_003).zfill(VALUE_BYTES)
    return {"request_put": {"key": encoded(f"{prefix}/{number:07}".encode()), "value": encoded(value.encode()), "lease": lease}}


def below(prefix: str) -> dict[str, str]:
    return {"key": encoded(f"{prefix}/".encode()), "range_end": encoded(f"{prefix}0".encode())}
