"""The syncs that a write causes in an otherwise idle cluster, including those that follow its response."""

import re
import time
from collections.abc import Iterator

from ..stores import Etcd, OurStore, Store
from ..systems import System

WRITES = 8
# After the longer pause, our servers have compared their states and sealed the result. The shorter one is too brief for that.
PAUSES_SECONDS = (2.0, 0.5)


class Traced(Store):
    """Each server runs under strace, which writes its syncs to a file."""

    def command(self, id: int) -> list[object]:
        # With --daemonize, the server remains our child, and strace ends with it.
        strace = ["strace", "--daemonize", "--follow-forks", "--seccomp-bpf", "--trace=fsync,fdatasync", f"--output={id}.syncs"]
        return [*strace, *super().command(id)]

    def syncs(self) -> list[int]:
        return [len(re.findall(r"sync\(", (self.dir / f"{id}.syncs").read_text())) for id in self.running]


class TracedOurStore(Traced, OurStore):
    pass


class TracedEtcd(Traced, Etcd):
    pass


def measure(system: System) -> Iterator[tuple[str, dict[str, float]]]:
    writes = system.scaled(WRITES)
    with TracedOurStore(system, "--servers=3") if system.build else TracedEtcd(system) as cluster:
        cluster.settle()
        leader = cluster.leader()
        time.sleep(max(PAUSES_SECONDS))
        for pause in PAUSES_SECONDS:
            before = cluster.syncs()
            for _ in range(writes):
                cluster.write_marker(leader)
                time.sleep(pause)
            time.sleep(max(PAUSES_SECONDS) - pause)
            most = max(new - old for new, old in zip(cluster.syncs(), before))
            yield f"one put every {pause:g} s", {"syncs per put": most / writes}
