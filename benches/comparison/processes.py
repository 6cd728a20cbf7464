"""Runs programs and servers."""

import contextlib
import http.client
import json
import re
import select
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DEADLINE_SECONDS = 180


class Failure(Exception):
    """Ends one section."""


class Servers(contextlib.ExitStack):
    """Servers with a directory, and the 100 ports above `base_port`. They run within a `with` block.

    A subclass defines `command(id)`, and `is_leader(id)` or `prepare()`.
    """

    founders = (1, 2, 3)

    def __init__(self, system, *shared_options):
        super().__init__()
        self.system = system
        self.shared_options = shared_options
        self.running = {}

    def __enter__(self):
        try:
            self.dir = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="raft-compare-", dir=self.parent_dir()))).resolve()
            self.base_port = self.reserve_ports()
            for id in self.founders:
                self.start(id)
            self.prepare()
        except BaseException:
            self.close()
            raise
        return self

    def parent_dir(self) -> str:
        return str(self.system.options.dir)

    def reserve_ports(self):
        for port in range(28_000, 30_000, 100):
            with contextlib.suppress(OSError):
                self.enter_context(socket.create_server(("127.0.0.1", port)))
                return port
        raise Failure("no port is free")

    def prepare(self):
        self.leader()

    def start(self, id, *options):
        command = map(str, [*self.command(id), *self.shared_options, *options])
        with open(self.dir / f"{id}.log", "a") as log:
            process = subprocess.Popen(command, cwd=self.dir, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True)
        self.running[id] = self.enter_context(process)
        self.callback(process.kill)

    def kill(self, id):
        process = self.running.pop(id)
        process.kill()
        process.wait()

    def stop(self):
        """Shuts all servers down, and waits for their end."""
        for process in self.running.values():
            process.terminate()
        while self.running:
            id, process = self.running.popitem()
            if process.wait(DEADLINE_SECONDS):
                raise Failure(f"server {id} of {self.system.name} has failed:\n{self.log(id)[-1000:]}")

    def leader(self):
        return self.wait_for("a leader", lambda: next(filter(self.is_leader, self.running), None))

    def follower(self):
        return max(self.running.keys() - {self.leader()})

    def ask(self, ids, line):
        """Writes a line to these servers, which work on it at the same time. Returns one line of each."""
        for id in ids:
            print(line, file=self.running[id].stdin, flush=True)
        return [self.read_line(id) for id in ids]

    def read_line(self, id):
        output = self.running[id].stdout
        if line := select.select([output], [], [], DEADLINE_SECONDS)[0] and output.readline():
            return line.strip()
        raise Failure(f"server {id} of {self.system.name} does not respond:\n{self.log(id)[-1000:]}")

    def wait_for(self, what, probe):
        """Returns the first true result of `probe`. Retries after network errors."""
        deadline = time.monotonic() + DEADLINE_SECONDS
        while time.monotonic() < deadline:
            with contextlib.suppress(OSError):
                if result := probe():
                    return result
            for id, process in list(self.running.items()):
                if process.poll() is not None:
                    raise Failure(f"server {id} of {self.system.name} has ended:\n{self.log(id)[-1000:]}")
            time.sleep(0.02)
        raise Failure(f"{self.system.name}: gave up waiting for {what}")

    def log(self, id):
        return (self.dir / f"{id}.log").read_text()

    def memory_mib(self, field="VmRSS"):
        """The highest value that a server has in this field of its status."""
        statuses = "".join(Path(f"/proc/{process.pid}/status").read_text() for process in list(self.running.values()))
        return max(map(int, re.findall(rf"{field}:\s*(\d+)", statuses))) / 1024

    def cpu_seconds(self):
        return [process_seconds(process.pid) for process in self.running.values()]


def process_seconds(pid):
    # Linux derives the id of a process's clock from its pid. The times in /proc/PID/stat are too coarse.
    return time.clock_gettime(~pid << 3 | 2)


def run(*command):
    """Returns the output of a program, and passes on its warnings."""
    result = subprocess.run(map(str, command), stdin=subprocess.DEVNULL, capture_output=True, text=True)
    if result.returncode:
        raise Failure(f"{' '.join(map(str, command))}: {result.stderr or result.stdout}")
    sys.stderr.write(result.stderr)
    return result.stdout


def http_json(port, path, body, method="POST", timeout=DEADLINE_SECONDS):
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=timeout)) as connection:
        connection.request(method, path, json.dumps(body), {"Content-Type": "application/json"})
        response = connection.getresponse()
        if response.status != 200:
            raise OSError(f"{path}: {response.read().decode()}")
        return json.loads(response.read() or "null")


def timed(action):
    start = time.monotonic()
    action()
    return time.monotonic() - start
