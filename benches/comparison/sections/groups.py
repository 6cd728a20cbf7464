"""Many groups in one process: what they cost, and whether they meet their targets."""

import os
import statistics
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor

from ..hosts import OPEN_FILES, Hosts
from ..processes import Failure
from ..results import AT_LEAST, AT_MOST, MEASURED, counted

FEW = 16
MANY = 256
MOST = 1024
CALLERS = 4096
IDLE_SECONDS = 3
IDLE_TARGETS = {"create, s": 10, "threads": 32, "open files": OPEN_FILES, "memory, MB": 60, "disk, MB": 60, "syncs": 0}


def costs(system):
    for count in map(system.scaled, (1, FEW, MANY, MOST)):
        with Hosts(system, count) as hosts:
            yield counted(count, "group"), idle_figures(hosts) | load_figures(hosts, system.scaled(5))


def targets(system):
    with Hosts(system, 1) as hosts:
        alone = idle_figures(hosts)
        failover = statistics.median(kill_and_restart(hosts)["all"] for _ in range(3))
        alone |= load_figures(hosts, system.scaled(10))
    with Hosts(system, system.scaled(MANY)) as hosts:
        yield from idle(hosts, alone["% of a core"])
        yield from kill(hosts, failover)
    yield from load(system, alone["writes per s"])
    with Hosts(system, system.scaled(MANY)) as hosts:
        yield from faults(hosts, system.scaled(1000))


def idle(hosts, cpu_alone):
    figures = idle_figures(hosts)
    for name, target in IDLE_TARGETS.items():
        yield f"idle groups: {name}", {MEASURED: figures[name], AT_MOST: target}
    yield "idle groups: processor time, relative to one group", {MEASURED: figures["% of a core"] / cpu_alone, AT_MOST: 12}


def kill(hosts, failover_alone):
    figures = kill_and_restart(hosts)
    yield "kill a host: failover time of one group, s", {MEASURED: failover_alone}
    yield "kill a host: half of its groups accept writes, relative to that", {MEASURED: figures["half"] / failover_alone, AT_MOST: 2}
    yield "kill a host: all of them", {MEASURED: figures["all"] / failover_alone, AT_MOST: 6}
    yield "kill and restart it: elections in the other groups", {MEASURED: figures["elections"], AT_MOST: 0}
    yield "restart it, and write to each group through it, s", {MEASURED: figures["restart"], AT_MOST: 3}
    yield "restart it: the preferred leaders are back, s", {MEASURED: figures["balance"], AT_MOST: 20}


def load(system, writes_alone):
    for writers in (1, 48):
        with ThreadPoolExecutor(writers) as threads:
            syncs = sum(threads.map(sync_for_a_second, [system.options.dir] * writers))
        yield f"syncs per s of the disk that all hosts share, {writers} at once", {MEASURED: syncs}
    yield f"{CALLERS:,} callers on one group: writes per s", {MEASURED: writes_alone}
    seconds = system.scaled(60)
    for count, target in ((system.scaled(FEW), 0.8), (system.scaled(MANY), 0.4)):
        with Hosts(system, count) as hosts:
            figures = load_figures(hosts, seconds)
        yield f"over {count} groups: writes, relative to that", {MEASURED: figures["writes per s"] / writes_alone, AT_LEAST: target}
        yield f"over {count} groups: syncs per s of all hosts", {MEASURED: figures["syncs per s"]}
        yield f"over {count} groups: elections in {seconds} s", {MEASURED: figures["elections"], AT_MOST: 0}
        yield f"over {count} groups: failed writes", {MEASURED: figures["failed writes"]}


def faults(hosts, megabytes):
    count = len(hosts.groups)
    hanging, panicking, damaged, large = range(count + 1, count + 5)
    hosts.open(hosts.founders, [hanging, panicking, damaged])
    hosts.request([3], "write", groups=[hanging, panicking, damaged])
    hosts.request([1, 2], "open", groups=[(large, 1)], members=[1])
    hosts.load(callers=count)
    for what, action in {
        "hangs": lambda: hosts.request([1], "fail", group=hanging, command="Hang"),
        "panics": lambda: hosts.request([1], "fail", group=panicking, command="Panic"),
        "is damaged": lambda: damage(hosts, damaged),
        f"writes and transfers {megabytes:,} MB": lambda: hosts.request([1], "transfer", group=large, megabytes=megabytes, to=2),
    }.items():
        counts = hosts.during(action)
        yield f"one group {what}: elections in the others", {MEASURED: counts["elections"], AT_MOST: 0}
        yield f"one group {what}: failed writes in the others", {MEASURED: counts["failed"], AT_MOST: 0}


def idle_figures(hosts):
    time.sleep(3)  # The last comparison of the states, and its seals.
    syncs_before = hosts.counts()["syncs"]
    cpu_before = hosts.cpu_seconds()
    time.sleep(IDLE_SECONDS)
    cpu = max(new - old for new, old in zip(hosts.cpu_seconds(), cpu_before))
    syncs = hosts.counts()["syncs"] - syncs_before
    return {"create, s": hosts.create_seconds, **hosts.resources(), "% of a core": 100 * cpu / IDLE_SECONDS, "syncs": syncs}


def load_figures(hosts, seconds):
    hosts.load(CALLERS)
    warm_up = hosts.during(lambda: time.sleep(1))
    counts = hosts.during(lambda: time.sleep(seconds))
    return {
        "writes per s": counts["completed"] / counts["seconds"],
        "syncs per s": counts["syncs"] / counts["seconds"],
        "elections": (warm_up + counts)["elections"],
        "failed writes": (warm_up + counts)["failed"],
    }


def kill_and_restart(hosts):
    others = hosts.led_by(2) + hosts.led_by(3)
    terms = hosts.terms(others)
    # The failover begins with the signal, before the process has ended.
    hosts.running[1].kill()
    [failovers] = hosts.request([2], "write", groups=hosts.led_by(1))
    hosts.running[1].wait()
    start = time.monotonic()
    hosts.start(1)
    hosts.open([1], hosts.groups)
    hosts.request([1], "write", groups=hosts.groups)
    restart = time.monotonic() - start
    hosts.wait_for_balance()
    times = {"half": statistics.median(failovers), "all": max(failovers), "restart": restart, "balance": time.monotonic() - start}
    return times | {"elections": hosts.terms(others) - terms}


def damage(hosts, group):
    hosts.request([3], "close", group=group)
    files = hosts.dir / f"3/groups/{group}"
    segment = min(files.glob("segment-*"))
    segment.write_bytes(segment.read_bytes().replace(b"key-", b"????", 1))
    hosts.open([3], [group])
    hosts.request([3], "write", groups=[group])
    if not (files / "damaged").exists():
        raise Failure("the damaged group was not repaired")


def sync_for_a_second(dir):
    with tempfile.TemporaryFile(dir=dir, buffering=0) as file:
        file.write(bytes(4096))
        count = 0
        end = time.monotonic() + 1
        while time.monotonic() < end:
            os.pwrite(file.fileno(), os.urandom(256), 0)
            os.fdatasync(file.fileno())
            count += 1
        return count
