"""delay.py MILLISECONDS COUNT: a router that delays each packet, for kernels without netem.

It creates the TUN devices wan1 to wanCOUNT, and sends a packet for the address x.x.x.N to wanN. It ends with its input.
"""
import collections
import contextlib
import fcntl
import os
import select
import struct
import sys
import time

TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x1, 0x1000

delay, devices = int(sys.argv[1]) / 1000, {}
for host in range(1, int(sys.argv[2]) + 1):
    devices[host] = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(devices[host], TUNSETIFF, struct.pack("16sH22x", b"wan%d" % host, IFF_TUN | IFF_NO_PI))
print("ready", flush=True)

in_flight = collections.deque()
while True:
    timeout = max(0, in_flight[0][0] - time.monotonic()) if in_flight else None
    readable, _, _ = select.select([0, *devices.values()], [], [], timeout)
    if 0 in readable:
        break
    for device in readable:
        packet = os.read(device, 65536)
        is_ipv4 = packet[0] >> 4 == 4
        if is_ipv4 and packet[19] in devices:
            in_flight.append((time.monotonic() + delay, devices[packet[19]], packet))
    while in_flight and in_flight[0][0] <= time.monotonic():
        _, device, packet = in_flight.popleft()
        # The device may be down.
        with contextlib.suppress(OSError):
            os.write(device, packet)
