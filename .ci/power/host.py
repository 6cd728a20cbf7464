"""A host with many groups beside the servers, and its clients.

The program is examples/tests/programs/many_groups.rs. The host is the only voter of its groups, so no peer can hide a loss.
"""

import itertools
import json
import random
import time
from contextlib import closing
from http.client import HTTPConnection, HTTPException

from machine import (
    HOST_PORT,
    TIMEOUT_SECONDS,
    DataLoss,
    Failure,
    Machine,
    eventually,
    request,
)

GROUPS = range(1, 65)
DIRECTORY = "/var/lib/host/data"
# The file that shows that the journal may have writes of a group.
MARKER = "segment-0000000000000000"
PADDING = "the padding of a write"
# Most writes go to the journal. A large one may send its group to its own files for a while, after a checkpoint.
PADDING_BYTES = [100] * 20 + [10_000] * 10 + [200_000]


class Host:
    """The clients run outside the machine, so a power cut cannot erase an acknowledgement."""

    # The journal only shares a sync between concurrent writes.
    WRITERS = 6

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        # The group and the number of each write.
        self.acknowledged: set[tuple[int, int]] = set()
        self.numbers = itertools.count()

    def start(self, syncs: bool = True) -> None:
        """Starts the host on the network of server 1, and waits until it has opened or created its groups."""
        properties = "-p NetworkNamespacePath=/run/netns/db1 -p StandardOutput=journal+console"
        environment = "" if syncs else "-E LD_PRELOAD=libeatmydata.so"
        program = f"/opt/many_groups 1 {DIRECTORY} 10.0.0.1:{HOST_PORT} 127.0.0.1:7700"
        self.machine.run(f"systemd-run --unit=many_groups {properties} {environment} {program}")
        eventually(self.check_start)

    def check_start(self) -> None:
        log = self.machine.run("journalctl -b -o cat -t many_groups")
        for line in log.splitlines():
            if "damaged" in line or "cannot be opened" in line:
                raise DataLoss(f"the host reports: {line}")
        # The port opens after all groups. Until then, QEMU would keep a connection waiting.
        self.machine.run(f"ss -Hltn sport = :{HOST_PORT} | grep .", 1)

    def check_recovery(self) -> None:
        """The host starts without a repair, and has all acknowledged writes."""
        self.start()
        lost = self.acknowledged - eventually(self.read)
        if lost:
            raise DataLoss(f"the host lacks {len(lost)} of {len(self.acknowledged)} acknowledged writes")

    def check_journal(self, acknowledged_before: int) -> None:
        """The writes make progress, all groups are members of the journal, and it has some of the writes."""
        if len(self.acknowledged) < acknowledged_before + len(GROUPS):
            raise Failure("the writes to the host have stalled")
        markers = int(self.machine.run(f"find {DIRECTORY}/groups -name {MARKER} | wc -l"))
        if markers != len(GROUPS):
            raise Failure(f"only {markers} groups of the host use its journal")
        self.machine.run(f"grep -rq '{PADDING}' {DIRECTORY}/journal")

    def write(self) -> None:
        """Adds new numbers to random groups until the power is cut."""
        with self.connect() as connection:
            while self.machine.qemu.returncode is None:
                group = random.choice(GROUPS)
                number = next(self.numbers)
                try:
                    request(connection, "PUT", f"/groups/{group}/{number}", PADDING.ljust(random.choice(PADDING_BYTES), "x"))
                except (Failure, HTTPException, OSError):
                    # The outcome is unknown, so the number may exist or not.
                    connection.close()
                    time.sleep(0.1)
                else:
                    self.acknowledged.add((group, number))

    def read(self) -> set[tuple[int, int]]:
        with self.connect() as connection:
            return {(group, number) for group in GROUPS for number in json.loads(request(connection, "GET", f"/groups/{group}"))}

    def connect(self) -> closing[HTTPConnection]:
        return closing(HTTPConnection("127.0.0.1", self.machine.ports[1, HOST_PORT], TIMEOUT_SECONDS))
