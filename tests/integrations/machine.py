"""A test's machine. main.rs starts each test in new mount, network and PID namespaces, which take everything with them when it ends."""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Callable, Optional, TypeVar

T = TypeVar("T")
IS_SOAK = "BRICKRAFT_SOAK" in os.environ
BRICKRAFT = os.environ["BRICKRAFT"]
REPOSITORY = Path(__file__).resolve().parents[2]
WORK = Path.cwd()
# Seconds. The machine may be busy with other tests.
PATIENCE = 180


def run(*words: object, stdin: str = "") -> str:
    """Runs a command that must succeed, and returns its output."""
    done = subprocess.run([str(word) for word in words], input=stdin, capture_output=True, text=True, timeout=PATIENCE)
    assert done.returncode == 0, f"{words}: exit code {done.returncode}\n{done.stdout}{done.stderr}"
    return done.stdout


def succeeds(*words: object) -> bool:
    return subprocess.run([str(word) for word in words], capture_output=True, timeout=PATIENCE).returncode == 0


def refused(expected: str, *words: object) -> None:
    """Runs a command that must fail with this message."""
    done = subprocess.run([str(word) for word in words], input="", capture_output=True, text=True, timeout=PATIENCE)
    assert done.returncode != 0 and expected in done.stderr, f"{words}: exit code {done.returncode}\n{done.stdout}{done.stderr}"


def end(process: subprocess.Popen, how: int = signal.SIGTERM) -> None:
    process.send_signal(how)
    process.wait(PATIENCE)


def spawn(name: str, *words: object) -> subprocess.Popen:
    """Starts a daemon that logs to NAME.log."""
    with open(WORK / f"{name}.log", "a") as log:
        return subprocess.Popen([str(word) for word in words], stdout=log, stderr=log)


def wait_for(what: str, probe: Callable[[], Optional[T]]) -> T:
    deadline = time.monotonic() + PATIENCE
    while not (found := probe()):
        assert time.monotonic() < deadline, f"{what}: not within {PATIENCE} s"
        time.sleep(0.1)
    return found


def equal(found: object, expected: object) -> None:
    assert found == expected, f"found {found!r:.500}, expected {expected!r:.500}"


def errno_of(action: Callable[[], object]) -> Optional[int]:
    try:
        action()
    except OSError as error:
        return error.errno
    return None


def brickraft(*words: object) -> str:
    return run(BRICKRAFT, "--mode=script", *words)


def start_server() -> None:
    """One server with the volume `rep`, which has two groups."""
    spawn("server", BRICKRAFT, "server", "--data-dir", WORK / "data")
    wait_for("the server", lambda: "\nready" in "\n" + (WORK / "server.log").read_text())
    brickraft("volume", "create", "rep", f"h1:{WORK}/brick1", f"h1:{WORK}/brick2", "force")
    # Placement must not depend on how full the test machine's disk is.
    brickraft("volume", "set", "rep", "cluster.min-free-disk", "0%")
    brickraft("volume", "start", "rep")
    wait_for("the bricks", lambda: brickraft("--json", "volume", "status", "rep").count('"primary"') >= 2)


def main(tests: dict, setup: Callable[[], None] = start_server) -> None:
    """Runs the function that the command line names, and shows the logs if it fails."""
    assert os.getppid() == 1, "run this through main.rs: it needs namespaces of its own"
    os.umask(0o022)
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    run("ip", "link", "set", "lo", "up")
    run("ip", "address", "add", "192.0.2.10/24", "dev", "lo")
    run("hostname", "h1")
    (WORK / "hosts").write_text("127.0.0.1 localhost\n192.0.2.10 h1 h2 h3\n")
    run("mount", "--bind", WORK / "hosts", "/etc/hosts")
    # Nothing listens there, so unknown names fail at once.
    (WORK / "resolv.conf").write_text("nameserver 127.0.0.1\n")
    succeeds("mount", "--bind", WORK / "resolv.conf", "/etc/resolv.conf")
    for directory in ["/run", "/var/log"]:
        run("mount", "-t", "tmpfs", "-o", "mode=755", "none", directory)
    try:
        setup()
        tests[sys.argv[1]]()
    except BaseException:
        for log in [*WORK.glob("*.log"), *Path("/var/log").rglob("*.log")]:
            print(f"--- {log}", *log.read_text(errors="replace").splitlines()[-25:], sep="\n", flush=True)
        raise
