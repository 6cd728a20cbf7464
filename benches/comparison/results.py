"""The figures of one section. A row names a load, and a unit names what is measured under it."""

import math
import statistics

RATE = "per second"
PUT_RATE = "puts per second"
WRITE_RATE = "writes per second"
# More is better in these units. In all others that are compared with a peer, less is better.
RATES = (RATE, PUT_RATE, WRITE_RATE)
P50 = "p50, ms"
P99 = "p99, ms"
CPU = "CPU, µs"
MEMORY = "memory, MiB"
RESTART = "restart, s"
JOIN = "join, s"
ENTRY_COST = "ns per entry"
# The unit of a table whose rows name their own units.
MEASURED = "measured"
# Neither more nor less is better in this unit.
LEADER_CORES = "cores of the leader"
# The name of a system whose figures are a calculated lower bound. It is not a peer.
LIMIT = "limit"


class Results:
    def __init__(self, rows=None):
        # `rows[row][unit][system]` lists the measurements.
        self.rows = rows or {}

    def add(self, row, system, figures):
        for unit, value in figures.items():
            self.rows.setdefault(row, {}).setdefault(unit, {}).setdefault(system, []).append(round(value, 5))

    def cells(self):
        return [(row, unit) for row, units in self.rows.items() for unit in units]

    def medians(self, row, unit):
        return {system: statistics.median(values) for system, values in self.rows[row].get(unit, {}).items()}

    def best_peer(self, row, unit, system="ours"):
        """Returns its name, and the factor by which it is better than `system`."""
        medians = self.medians(row, unit)
        ours = medians[system]
        peers = {name: value for name, value in medians.items() if not is_ours(name) and name != LIMIT}
        factors = {name: ratio(value, ours) if unit in RATES else ratio(ours, value) for name, value in peers.items()}
        return max(factors.items(), key=lambda item: item[1], default=(None, 0))

    def loses(self, row, unit, system="ours"):
        return unit != LEADER_CORES and self.best_peer(row, unit, system)[1] > 1


def is_ours(system):
    return system.startswith("ours")


def ratio(value, base):
    return value / base if base else math.nan


def number(value):
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def counted(count, noun):
    return f"{count:,} {noun}{'' if count == 1 else 's'}"
