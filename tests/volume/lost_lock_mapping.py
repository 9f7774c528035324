"""A user stores into a mapping under a lock, and this host is cut off until another has taken the lock and written the page.

The kernel then writes it back through the descriptor of a second user, who has no lock. Arguments: this host's mount, and the other's.
"""

import fcntl
import mmap
import os
import subprocess
import sys

there = f"{sys.argv[2]}/counter"
# It starts first, since the end of an inherited descriptor would write the page back.
OTHER_HOST = """
import fcntl, os, sys
input()
assert os.system("ip link set eth0 down") == 0
fd = os.open(sys.argv[1], os.O_RDWR)
fcntl.lockf(fd, fcntl.LOCK_EX)
os.write(fd, b"newer")
os.fsync(fd)
assert os.system("ip link set eth0 up") == 0
# This writes the page back, outside the holder's session. It may fail.
os.system(f"sync {sys.argv[2]}/counter")
"""
other_host = subprocess.Popen([sys.executable, "-c", OTHER_HOST, there, sys.argv[1]], stdin=subprocess.PIPE, start_new_session=True)
os.chdir(sys.argv[1])


def map_as(uid: int) -> tuple[int, mmap.mmap]:
    os.seteuid(uid)
    fd = os.open("counter", os.O_RDWR)
    memory = mmap.mmap(fd, 0)
    os.seteuid(0)
    return fd, memory


with open(there, "wb") as file:
    file.write(b"first".ljust(mmap.PAGESIZE))
os.chmod(there, 0o666)
# The kernel takes the descriptor that was mapped last.
(fd, memory), bystander = map_as(2001), map_as(2002)
os.seteuid(2001)
fcntl.lockf(fd, fcntl.LOCK_EX)
memory[:5] = b"stale"
os.seteuid(0)

other_host.communicate(b"\n")
assert other_host.returncode == 0

with open(there, "rb") as file:
    found = file.read(5)
assert found == b"newer", found
