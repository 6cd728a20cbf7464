"""Our TCP beside a service's own gRPC streams, with the servers of benches/streams.rs."""

from collections.abc import Iterator

from ..processes import run
from ..results import RATE, counted
from ..systems import System
from .handle import Maps

TRANSPORTS = {"tcp": "our TCP", "grpc": "gRPC streams"}


class SecureMaps(Maps):
    def command(self, id: int) -> list[object]:
        certs = self.dir / "certs"
        if not certs.exists():
            run(self.system.program("raftkv"), "server", "certs", certs)
        return [self.system.program("streams"), id, self.base_port, self.dir / str(id), certs]


def measure(system: System) -> Iterator[tuple[str, dict[object, float]]]:
    for transport, name in TRANSPORTS.items():
        with SecureMaps(system, transport) as cluster:
            for callers in (1, 64, 4096):
                [rate] = cluster.ask([cluster.leader()], f"write {callers}")
                yield f"{counted(callers, 'caller')}, {name}", {RATE: float(rate)}
