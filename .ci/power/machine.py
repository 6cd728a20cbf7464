"""A Debian system in QEMU, with a root shell on its second serial port. It cannot open connections to the outside."""

import os
import shlex
import shutil
import socket
import subprocess
import sys
import time
from pathlib import Path


class Failure(Exception):
    """A check has failed, or has timed out."""


class DataLoss(Exception):
    """An acknowledged write is missing, or a server reports damage. Unlike a `Failure`, this is never retried."""


class Machine:
    """The disks of a machine for this many servers and a host. It runs within a `with` block, whose end cuts the power."""

    def __init__(self, system, directory, file_system, servers):
        self.system = system
        self.directory = directory
        self.ids = range(1, servers + 1)
        subprocess.run(["mkfs.ext4", "-qF", "-d", system, self.empty_disk("system", 1 << 30)], check=True)
        for server in self.ids:
            subprocess.run([*FORMAT[file_system], self.empty_disk(server, DISK_BYTES)], check=True, capture_output=True)
        subprocess.run([*FORMAT[file_system], self.empty_disk("host", HOST_DISK_BYTES)], check=True, capture_output=True)

    def __enter__(self):
        # Maps a server and its port to a port on our loopback address.
        guest_ports = [(server, port) for server in self.ids for port in (ETCD_PORT, HTTP_PORT)] + [(1, HOST_PORT)]
        self.ports = dict(zip(guest_ports, free_ports(len(guest_ports))))
        ours, theirs = socket.socketpair()
        with ours, theirs:
            ours.settimeout(TIMEOUT_SECONDS)
            self.shell = ours.makefile("rw", errors="replace")
            self.qemu = subprocess.Popen(self.command(theirs.fileno()), cwd=self.directory, pass_fds=[theirs.fileno()])
        self.has_booted = False
        return self

    def __exit__(self, *_):
        self.cut_power()
        self.shell.close()

    def cut_power(self):
        self.qemu.kill()
        self.qemu.wait()

    def run(self, script, server=None):
        """Runs a script, on the "machine" of a server if one is given. Returns its output, or fails if it fails."""
        if not self.has_booted:
            self.await_boot()
        namespace = f"ip netns exec db{server}" if server else ""
        print(f'{namespace} sh -ec {shlex.quote(script)} </dev/null 2>&1; echo "{END}$?"', file=self.shell, flush=True)
        return self.read_result(script)

    def write(self, path, text):
        self.run(f"printf %s {shlex.quote(text)} >{path}")

    def await_boot(self):
        try:
            self.read_result("boot")
        except OSError:
            # Not a `Failure`, which `eventually` would retry.
            sys.exit(f"the machine does not boot: see {self.directory}/console.log. If that is empty, set ACCELERATOR=tcg")
        self.has_booted = True

    def read_result(self, script):
        output = ""
        while END not in output:
            line = self.shell.readline()
            if not line:
                raise EOFError("QEMU has exited")
            output += line
        output, code = output.split(END)
        if int(code) != 0:
            raise Failure(f"exit code {int(code)}: {script}\n{output}")
        return output

    def empty_disk(self, name, size):
        path = self.directory / f"{name}.img"
        with path.open("wb") as file:
            file.truncate(size)
        return path

    def command(self, shell_descriptor):
        forwards = [f"hostfwd=tcp:127.0.0.1:{ours}-10.0.0.{server}:{port}" for (server, port), ours in self.ports.items()]
        network = "user,model=virtio,restrict=on,ipv6=off,net=10.0.0.0/24,host=10.0.0.100,dns=10.0.0.101"
        accelerator = os.environ.get("ACCELERATOR", "kvm" if os.access("/dev/kvm", os.W_OK) else "tcg")
        command = [
            "qemu-system-x86_64", "-nodefaults", "-no-reboot", "-display", "none", "-m", "1G", "-accel", accelerator,
            "-nic", ",".join([network, *forwards]),
            "-serial", "file:console.log",
            "-chardev", f"socket,id=shell,fd={shell_descriptor}", "-serial", "chardev:shell",
            # The driver for NVMe is built into this kernel, so it needs no initrd.
            "-drive", "file=system.img,format=raw,if=none,id=system", "-device", "nvme,drive=system,serial=system",
            "-kernel", self.system / "vmlinuz",
            # With fixed addresses, the emulator translates a library once, not once per process.
            "-append", "root=/dev/nvme0n1 rootwait rw console=ttyS0 panic=-1 mitigations=off cryptomgr.notests norandmaps",
        ]
        for disk in ["host", *self.ids]:
            command += ["-drive", f"file={disk}.img,format=raw,if=virtio"]
        return command


def prepare(system, raftkv, many_groups):
    """Adds the files of the test to a Debian system. The recipe itself installs the program and the unit."""
    for name, text in FILES.items():
        (system / name).parent.mkdir(parents=True, exist_ok=True)
        (system / name).write_text(text)
    shutil.copy(raftkv, system / "opt/raftkv")
    shutil.copy(many_groups, system / "opt/many_groups")
    shutil.copy(REPOSITORY / ".ci/power/guest", system / "opt")
    shutil.copytree(REPOSITORY / "docs/deploy", system / "root/docs/deploy", dirs_exist_ok=True)
    # No unit here comes from a generator, and they delay each boot by seconds.
    shutil.rmtree(system / "lib/systemd/system-generators", ignore_errors=True)
    systemctl = ["chroot", system, "systemctl", "--quiet"]
    subprocess.run([*systemctl, "enable", "shell"], check=True)
    subprocess.run([*systemctl, "mask", *NEEDLESS_UNITS], check=True)


def eventually(action):
    """Repeats an action until it succeeds, and returns its result."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while True:
        try:
            return action()
        except (Failure, OSError):
            if time.monotonic() > deadline:
                raise
            time.sleep(1)


def request(connection, method, path, body=None):
    connection.request(method, path, body)
    response = connection.getresponse()
    text = response.read().decode()
    if response.status != 200:
        raise Failure(f"{path}: {response.status} {text}")
    return text


def free_ports(count):
    listeners = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    ports = [listener.getsockname()[1] for listener in listeners]
    for listener in listeners:
        listener.close()
    return ports


REPOSITORY = Path(__file__).resolve().parents[2]
ETCD_PORT = 2379
HTTP_PORT = 9001
HOST_PORT = 7710
TIMEOUT_SECONDS = 180
# A segment of the log takes a 16th of the disk, so a small disk gets new segments often.
DISK_BYTES = 64 << 20
# A host only uses its journal while it has more than 64 MiB of free space.
HOST_DISK_BYTES = 512 << 20
# The options give ext4 the blocks of a large disk, and permit an XFS below 300 MB.
FORMAT = {"ext4": ["mkfs.ext4", "-b", "4096"], "XFS": ["mkfs.xfs", "--unsupported"]}
# Separates the output of a script from its exit code.
END = "--end of script--"
# They only delay the boot.
NEEDLESS_UNITS = """
    getty.target timers.target dev-hugepages.mount dev-mqueue.mount sys-kernel-debug.mount sys-kernel-tracing.mount modprobe@
    kmod-static-nodes systemd-firstboot systemd-journal-flush systemd-modules-load systemd-random-seed systemd-remount-fs
    systemd-sysctl systemd-sysusers systemd-tmpfiles-setup-dev systemd-update-utmp systemd-update-utmp-runlevel
    systemd-user-sessions
""".split()
FILES = {
    "etc/hosts": "".join(f"10.0.0.{server} db{server}.example\n" for server in (1, 2, 3)),
    "etc/systemd/system/shell.service": f"""
[Service]
WorkingDirectory=/root
Environment=PATH=/usr/local/bin:/usr/sbin:/usr/bin:/opt
StandardOutput=journal+console
ExecStartPre=/opt/guest
ExecStart=sh -c 'exec <>/dev/ttyS1 >&0; stty raw -echo; echo {END}0; cat | sh | cat'
[Install]
WantedBy=multi-user.target
""",
    "etc/systemd/system/raft@.service.d/machine.conf": """
[Unit]
After=shell.service
[Service]
# The same view as with `ip netns exec`.
NetworkNamespacePath=/run/netns/db%i
BindReadOnlyPaths=/etc/netns/db%i/raft:/etc/raft
StandardOutput=journal+console
# Frequent snapshots, and a timeout for an emulated processor.
Environment=RAFT_SNAPSHOT_MIB=1 RAFT_HISTORY_MIB=1 RAFT_ELECTION_TIMEOUT_MS=1500
""",
}
