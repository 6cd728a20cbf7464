"""The handle `Raft`, with the servers of benches/handle.rs."""

from ..processes import Servers
from ..results import RATE, counted

# The writes come first, because the reads must find their keys.
LOADS = [("write", callers, role) for role in ("leader", "follower") for callers in (1, 64, 4096)]
LOADS += [("read", 64, "leader"), ("read_local", 64, "leader")]


class Maps(Servers):
    def command(self, id):
        return [self.system.program("handle"), id, self.base_port, self.dir / str(id)]

    def is_leader(self, id):
        return self.ask([id], "leads") == ["true"]


def measure(system):
    with Maps(system) as cluster:
        for request, callers, role in LOADS:
            id = cluster.leader() if role == "leader" else cluster.follower()
            [rate] = cluster.ask([id], f"{request} {callers}")
            yield f"`{request}`, {counted(callers, 'caller')} on the {role}", {RATE: float(rate)}
