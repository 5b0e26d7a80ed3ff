"""Adds network latency, by reading each packet from a TUN device and writing it back after a delay.

The simulated networks use this program because some Linux kernels lack the netem queueing discipline.

python analysis/harness/live/delay_line.py DEVICE SECONDS
"""

import fcntl
import os
import select
import struct
import sys
import time
from collections import deque

TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000  # linux/if_tun.h


def main(device: str, delay_s: float) -> None:
    tun = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(tun, TUNSETIFF, struct.pack("16sH22x", device.encode(), IFF_TUN | IFF_NO_PI))
    pending: deque[tuple[float, bytes]] = deque()  # (when it is due, packet)
    while True:
        timeout_s = max(0.0, pending[0][0] - time.monotonic()) if pending else None
        if select.select([tun], [], [], timeout_s)[0]:
            pending.append((time.monotonic() + delay_s, os.read(tun, 65_536)))
        while pending and pending[0][0] <= time.monotonic():
            os.write(tun, pending.popleft()[1])


if __name__ == "__main__":
    main(sys.argv[1], float(sys.argv[2]))
