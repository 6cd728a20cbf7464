"""The protocol and other consensus libraries, with the program in benches/peers."""

import json
import re
import tempfile
from dataclasses import dataclass

from ..processes import ROOT, run
from ..results import ENTRY_COST
from ..systems import System


@dataclass
class Library(System):
    # Its name in benches/peers.
    implementation: str = None


def peers(options):
    versions = dict(re.findall(r'name = "(.*)"\nversion = "(.*)"', (ROOT / "benches/peers/Cargo.lock").read_text()))
    names = {
        "ours-chained": "ours with hash chain",
        "raft-rs": f"raft-rs {versions['raft']}",
        "raft-rs-tuned": f"raft-rs {versions['raft']}, tuned",
        "omnipaxos": f"OmniPaxos {versions['omnipaxos']}",
        "openraft": f"openraft {versions['openraft']}",
    }
    return [Library(name, options, options.programs, implementation) for implementation, name in names.items()]


def measure(system):
    implementation = system.implementation if isinstance(system, Library) else "ours"
    with tempfile.NamedTemporaryFile() as file:
        # One pass per run is enough, because the table shows the median of the runs.
        passes = "--rounds=1", "--milliseconds=100"
        run(system.program("peers"), "--only", implementation, "--replicas=3", "--encoded", *passes, "--json", file.name)
        for row in json.load(file):
            yield f"entries of {row['payload']:,} B, in batches of {row['batch']}", {ENTRY_COST: row["nanoseconds"]}
