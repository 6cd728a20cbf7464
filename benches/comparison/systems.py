"""The subjects of a comparison: builds of this project, and peers."""

import argparse
import re
import shutil
from dataclasses import dataclass, field
from pathlib import Path

from .processes import Failure, run


@dataclass
class System:
    name: str
    options: argparse.Namespace
    # The directory with our programs. An installed peer has none.
    build: Path = None
    # Further arguments of `raftkv server`.
    server_options: tuple = field(default=(), kw_only=True)

    def program(self, name):
        return find_program(self.build, name)

    def scaled(self, count):
        return max(1, round(count * self.options.scale))


def installed(name, program, options):
    """The name of the result includes the version."""
    if not shutil.which(program):
        raise Failure(f"{program} is not installed")
    version = re.search(r"\d+\.\d+\.\d+", run(program, "--version"))[0]
    return System(f"{name} {version}", options)


def find_program(build, name):
    for path in (build / name, build / "examples" / name):
        if path.is_file():
            return path.resolve()
    raise Failure(f"{build} has no program `{name}`")
