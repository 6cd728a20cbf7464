"""A restart and a full copy of a large database, with the servers of examples/sqlite.rs."""

import contextlib
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from ..processes import Failure, Servers, http_json, timed
from ..results import MEASURED

ROW_BYTES = 10_000
ROWS_PER_STATEMENT = 25
HTTP_BASE_PORT = 7510


class Databases(Servers):
    def command(self, id):
        return [self.system.program("sqlite_server"), id]

    def is_leader(self, id):
        return re.findall(r"(\w+) (?:in|of) term", self.log(id))[-1:] == ["leader"]

    def request(self, id, method, path, body=None):
        # The list makes an empty response count as a result.
        return self.wait_for(path, lambda: [http_json(HTTP_BASE_PORT + id, path, body, method)])[0]

    def execute(self, sql, params=()):
        self.request(1, "POST", "/execute", {"sql": sql, "params": params})

    def insert(self, rows):
        self.execute("INSERT INTO rows VALUES " + ", ".join(["(?)"] * rows), ["x" * ROW_BYTES] * rows)

    def query(self, id, value="max(rowid)"):
        return self.request(id, "POST", "/query", {"sql": f"SELECT {value} FROM rows", "params": []})[0][0]

    def fill(self, mib):
        self.execute("CREATE TABLE IF NOT EXISTS rows (filler)")
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(self.insert, [ROWS_PER_STATEMENT] * (mib * 2**20 // ROW_BYTES // ROWS_PER_STATEMENT)))
        for id in self.running:
            self.query(id)

    def restart(self, id):
        self.kill(id)
        self.start(id)
        self.query(id)

    def join(self):
        self.start(4)
        self.request(1, "PUT", "/members/4")
        self.query(4)

    def written_bytes(self, id: int) -> int:
        """The bytes that a server has written to files since its start. Linux counts each page that it makes dirty."""
        counters = Path(f"/proc/{self.running[id].pid}/io").read_text()
        return int(re.findall(r"^write_bytes: (\d+)", counters, re.MULTILINE)[0])

    def bytes_written_for_join(self, before: dict[int, int]) -> int:
        """The bytes that all servers have written for the new one, given each founder's earlier `written_bytes`."""
        founders = {id: self.written_bytes(id) - count for id, count in before.items()}
        # Only a leader writes a snapshot, so a founder that has never led shows what the client's writes cost each founder.
        client = min((count for id, count in founders.items() if "leader of term" not in self.log(id)), default=0)
        return sum(founders.values()) - len(founders) * client + self.written_bytes(4)

    def database_bytes(self, id: int) -> int:
        return (self.dir / f"data/sqlite-{id}/data.db").stat().st_size


def measure(system):
    mib = system.scaled(1024)
    with Databases(system) as cluster, sampling(lambda: cluster.memory_mib("RssAnon")) as heaps:
        cluster.fill(mib)
        follower = cluster.follower()
        with sampling(lambda: timed(lambda: cluster.insert(1))) as writes:
            before = {id: cluster.written_bytes(id) for id in cluster.founders}
            copy = timed(cluster.join)
            amplification = cluster.bytes_written_for_join(before) / cluster.database_bytes(4)
            # The restart comes last, because the extra writes of a restarted server aren't part of the copy.
            restart = timed(lambda: cluster.restart(follower))
        if len({cluster.query(id, "count(*)") for id in cluster.running}) != 1:
            raise Failure("the servers have different numbers of rows")
    yield f"full copy of {mib:,} MiB to a new server, s", {MEASURED: copy}
    yield "bytes written per byte copied", {MEASURED: amplification}
    yield "restart, s", {MEASURED: restart}
    yield "slowest write, s", {MEASURED: max(writes)}
    yield "highest heap of a server, MiB", {MEASURED: max(heaps)}


@contextlib.contextmanager
def sampling(sample):
    """Calls `sample` in the background, with pauses of 10 ms. Yields the list of its results."""
    stop = threading.Event()
    samples = []

    def repeat():
        while not stop.wait(0.01):
            # A server may be killed during the call.
            with contextlib.suppress(OSError):
                samples.append(sample())

    with ThreadPoolExecutor() as pool:
        task = pool.submit(repeat)
        try:
            yield samples
        finally:
            stop.set()
        task.result()
