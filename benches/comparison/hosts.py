"""Three hosts of benches/groups.rs, with many groups."""

import collections
import json
import os
import time

from .processes import Servers

OPEN_FILES = 1024
KEYS = 10_000


class Hosts(Servers):
    """At the start, each group has accepted a write and has its preferred leader."""

    def __init__(self, system, count, disk=()):
        """`disk` is the prefix for the commands that imitates one."""
        super().__init__(system)
        self.disk = disk
        self.groups = list(range(1, count + 1))

    def parent_dir(self) -> str:
        """The real disk must not slow down an imitated one, so those files stay in memory."""
        return "/dev/shm" if self.disk else super().parent_dir()

    def command(self, id):
        program = [self.system.program("groups"), id, self.base_port, self.dir / str(id)]
        return [*self.disk, "prlimit", f"--nofile={OPEN_FILES}", *program]

    def prepare(self):
        start = time.monotonic()
        self.open(self.founders, self.groups)
        self.request([1], "write", groups=self.groups)
        self.create_seconds = time.monotonic() - start
        self.wait_for_balance()

    def request(self, ids, request, **fields):
        return [json.loads(line) for line in self.ask(ids, json.dumps({"request": request, **fields}))]

    def open(self, ids, groups):
        self.request(ids, "open", groups=[(group, preferred(group)) for group in groups], members=self.founders)

    def led_by(self, id):
        return [group for group in self.groups if preferred(group) == id]

    def terms(self, groups):
        """The sum grows with each election."""
        return sum(term for term, _ in self.request([2], "leaders", groups=groups)[0])

    def wait_for_balance(self):
        def is_balanced():
            return [leader for _, leader in self.request([2], "leaders", groups=self.groups)[0]] == list(map(preferred, self.groups))

        self.wait_for("the preferred leaders", is_balanced)

    def load(self, callers):
        for id in self.founders:
            self.request([id], "load", groups=self.led_by(id), callers=max(1, callers // len(self.groups)), keys=KEYS // len(self.groups))

    def counts(self):
        counts = collections.Counter(elections=self.terms(self.groups))
        for host in self.request(self.founders, "counts"):
            counts.update(host)
        counts["seconds"] = time.monotonic()
        return counts

    def during(self, action):
        """The elections, writes and syncs of all hosts, and the seconds."""
        before = self.counts()
        action()
        return self.counts() - before

    def resources(self):
        """Those of the host that uses most."""
        return {
            "threads": max(len(os.listdir(f"/proc/{host.pid}/task")) for host in self.running.values()),
            "open files": max(len(os.listdir(f"/proc/{host.pid}/fd")) for host in self.running.values()),
            "memory, MB": self.memory_mib() * 2**20 / 1e6,
            "disk, MB": max(sum(path.stat().st_blocks for path in (self.dir / str(id)).rglob("*")) for id in self.running) * 512 / 1e6,
        }


def preferred(group):
    return (group - 1) % len(Hosts.founders) + 1
