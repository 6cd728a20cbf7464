"""Writes from a host without a replica, with benches/routing.rs."""

import json
from collections.abc import Iterator

from ..processes import Servers, run
from ..results import counted
from ..systems import System

# Each round takes new clones, and a client keeps the connections of 256. More would mostly measure their handshakes.
TASKS = (1, 64, 256)
COLUMNS = {"client": "`RaftClient`, per s", "shared": "with `share`, per s", "routed": "`route`, per s"}


class Site(Servers):
    """Only the ports and the directory. The program runs all four hosts itself."""

    def start(self, id: int) -> None:
        pass

    def prepare(self) -> None:
        pass


def measure(system: System) -> Iterator[tuple[str, dict[str, float]]]:
    with Site(system) as site:
        output = run(system.program("routing"), site.base_port, site.dir, *TASKS)
    for result in map(json.loads, output.splitlines()):
        yield counted(int(result["tasks"]), "task"), {title: result[way] for way, title in COLUMNS.items()}
