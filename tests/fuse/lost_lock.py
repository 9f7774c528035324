"""A lost lock fences its user until the file is closed: lost_lock.py MOUNT MOUNT_PID OTHER_MOUNT SERVERS_PID"""
import errno, faulthandler, fcntl, os, signal, sys, threading, time

here, mount, there, servers = sys.argv[1:]
faulthandler.dump_traceback_later(120, exit=True)
lock = open(f"{here}/lock", "a")
fcntl.flock(lock, fcntl.LOCK_EX)
os.kill(int(mount), signal.SIGSTOP)
with open(f"{there}/lock") as theirs:
    fcntl.flock(theirs, fcntl.LOCK_EX)
os.kill(int(mount), signal.SIGCONT)
try:
    os.mkdir(f"{here}/fenced")
    sys.exit("a change succeeded after the lock was lost")
except OSError as e:
    assert e.errno == errno.EIO, e

# close(2) returns before the servers have heard of it.
other = os.open(f"{here}/lock", os.O_WRONLY)
os.kill(int(servers), signal.SIGSTOP)
threading.Timer(1, os.kill, (int(servers), signal.SIGCONT)).start()
lock.close()
time.sleep(0.5)
os.ftruncate(other, 3)
os.fsync(other)
assert os.path.getsize(f"{there}/lock") == 3 and not os.path.exists(f"{there}/fenced")
