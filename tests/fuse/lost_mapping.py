"""Stores under a lost lock reach no later holder of that mount: lost_mapping.py MOUNT MOUNT_PID OTHER_MOUNT"""
import contextlib, errno, faulthandler, fcntl, mmap, os, signal, sys

here, mount, there = sys.argv[1:4]
faulthandler.dump_traceback_later(120, exit=True)
with open(f"{here}/lock", "wb") as file:
    file.write(b"old".ljust(mmap.PAGESIZE))
    file.flush()
    os.fsync(file.fileno())
# A page fault through the descriptor that has lost the lock would raise SIGBUS.
first, second, mapped = (os.open(f"{here}/lock", os.O_RDWR) for _ in range(3))
fcntl.flock(first, fcntl.LOCK_EX)
memory = mmap.mmap(mapped, mmap.PAGESIZE)
assert memory[:3] == b"old"

os.kill(int(mount), signal.SIGSTOP)
with open(f"{there}/lock", "r+b", buffering=0) as theirs:
    fcntl.flock(theirs, fcntl.LOCK_EX)
    theirs.write(b"new")
    os.fsync(theirs.fileno())
    fcntl.flock(theirs, fcntl.LOCK_UN)
os.kill(int(mount), signal.SIGCONT)

# The first attempt may be what reveals the loss to the mount.
for _ in range(2):
    with contextlib.suppress(BlockingIOError):
        fcntl.flock(second, fcntl.LOCK_EX | fcntl.LOCK_NB)
        sys.exit("two holders on one mount have the lock")
memory[:3] = b"bad"
try:
    fcntl.flock(first, fcntl.LOCK_UN)
    sys.exit("the unlock has not reported the loss")
except OSError as e:
    assert e.errno == errno.EIO, e

fcntl.flock(second, fcntl.LOCK_EX)
assert memory[:3] == b"new", memory[:3]
fcntl.flock(second, fcntl.LOCK_UN)
memory.close()
with open(f"{there}/lock", "rb") as theirs:
    assert theirs.read(3) == b"new"
