"""Lists, pages and counts, through etcd's API."""

import resource
import statistics

from ..results import P50, WRITE_RATE, counted
from ..stores import OurStore, encoded, store

VALUE_BYTES = 1500
# The number of keys, and the seconds after which no further list begins.
LISTS = [(10_000, 3), (100_000, 10), (300_000, 10)]
# The ages of a revision, in changes.
OLD = 1000
VERY_OLD = 30_000


def lists(system):
    for keys, seconds in LISTS:
        with store_with_history(system) as cluster:
            cluster.fill(system.scaled(keys), VALUE_BYTES, clients=4, batch=100)
            figures = cluster.load("list", seconds=system.scaled(seconds), **cluster.data)
        row = f"list of {counted(system.scaled(keys), 'key')}"
        yield row, {P50: statistics.median(figures["times_ms"]), WRITE_RATE: round(figures["writes_per_second"], -1)}


def pages(system):
    all_keys = max(500, system.scaled(100_000))
    with store_with_history(system) as cluster:
        cluster.fill(all_keys, VALUE_BYTES, clients=4, batch=100)
        revision = current_revision(cluster)
        yield f"count of {all_keys:,} keys", read(cluster, "count", all_keys)
        for keys in (500, all_keys):
            yield f"page in {keys:,} keys", read(cluster, "page", keys)

        cluster.load("change", changes=OLD, **cluster.data)
        cluster.settle()
        for keys in (500, all_keys):
            yield f"page in {keys:,} keys, {OLD:,} changes ago", read(cluster, "page", keys, revision)

        overwrites = system.scaled(VERY_OLD - OLD)
        cluster.fill(overwrites, VALUE_BYTES, clients=256)
        for keys in (100, all_keys):
            yield f"page in {keys:,} keys, {OLD + overwrites:,} changes ago", read(cluster, "page", keys, revision)


def store_with_history(system):
    """The small history that builds get otherwise would lose the revisions that these loads read."""
    return OurStore(system, "--history-mib=1024") if system.options.builds else store(system)


def current_revision(cluster):
    return cluster.call(cluster.leader(), "kv/range", key=encoded(b"marker"))["header"]["revision"]


def read(cluster, kind, keys, revision=0):
    before = cpu_seconds(cluster)
    times = cluster.load(kind, keys=keys, value_bytes=VALUE_BYTES, revision=revision, seconds=cluster.system.scaled(1))["times_ms"]
    cpu_ms = {f"CPU of {who}, ms": (after - before[who]) * 1000 / len(times) for who, after in cpu_seconds(cluster).items()}
    return {P50: statistics.median(times), **cpu_ms}


def cpu_seconds(cluster):
    # This counts only children that have ended, so the running servers are not included.
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return {"servers": sum(cluster.cpu_seconds()), "client": children.ru_utime + children.ru_stime}
