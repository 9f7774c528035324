"""Name resolution of a program that runs outside its container."""

import os
from pathlib import Path

from machine import BRICKRAFT, WORK, equal, main, refused, run, succeeds


def resolver_root() -> None:
    os.makedirs("resolver/etc")
    os.mkdir("point")
    Path("resolver/etc/hosts").write_text("192.0.2.10 service\n")
    program = ["env", f"BRICKRAFT_RESOLVER_ROOT={WORK}/resolver", BRICKRAFT]
    refused("service", *program, "--server=service", "volume", "list")
    Path("resolver/etc/resolv.conf").write_text("nameserver 127.0.0.1\n")
    # Only the machine knows h2.
    equal(run(*program, "--server=h2", "volume", "list"), "rep\n")
    run(*program, "mount", "service:rep", "point")
    Path("point/file").write_text("data")
    run("sync", "point/file")
    run("umount", "point")


def modules() -> None:
    """The machine has a name service module that kills any process that loads it."""
    run("cc", "-shared", "-xc", "-olibnss_trap.so.2", "-", stdin="__attribute__((constructor)) void trap(void) { __builtin_trap(); }")
    Path("nsswitch.conf").write_text("hosts: trap files\npasswd: trap files\ngroup: trap files\n")
    run("mount", "--bind", "nsswitch.conf", "/etc/nsswitch.conf")
    trapped = ["env", f"LD_LIBRARY_PATH={WORK}"]
    assert succeeds("getent", "hosts", "h2") and not succeeds(*trapped, "getent", "hosts", "h2")
    os.mkdir("point")
    run(*trapped, BRICKRAFT, "mount", "h2:rep", "point")
    refused("unknown:24007", *trapped, BRICKRAFT, "--server=unknown", "volume", "list")


if __name__ == "__main__":
    main(globals())
