"""Runs a command on another Linux kernel, in QEMU.

usage: guest.py KERNEL COMMAND...

KERNEL is a Debian metapackage such as linux-image-amd64, or the .deb file of a kernel. The guest has this process's variables and no
network. It sees this machine's files read-only, and starts the command in /var/tmp, which is an empty ext4 disk.
"""

import fcntl
import lzma
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

CACHE = Path(__file__).resolve().parents[2] / "target/guest"
MODULES = ["virtio_pci", "virtio_blk", "9pnet_virtio", "9p", "crc32c_generic", "ext4", "xfs", "fuse", "loop", "bridge", "veth"]
STATUS = "guest: exit code "
INIT = """#!/busybox sh
set -e
/busybox mkdir /bin /host
/busybox --install -s /bin
for module in /*.ko; do insmod $module; done
mount -t 9p -o ro,trans=virtio,cache=loose,msize=512000 host /host
cd /host
mount -t proc none proc
mount -t sysfs none sys
mount -t cgroup2 none sys/fs/cgroup
mount -t devtmpfs none dev
mkdir dev/shm
mount -t tmpfs none run
mount -t tmpfs none var/log
mount -t ext4 dev/vda var/tmp
chmod 1777 var/tmp
ulimit -n 524288
cp /busybox /command run
exec switch_root /host /bin/sh /run/command
"""


def output(*words: object, **options: object) -> str:
    return subprocess.run([str(word) for word in words], stdout=subprocess.PIPE, text=True, check=True, **options).stdout


def unpack(package: str) -> Path:
    """The directory with the files of a package, which is downloaded unless it is a file."""
    root = CACHE / Path(package).name
    CACHE.mkdir(parents=True, exist_ok=True)
    with open(CACHE / "lock", "w") as lock:
        # Several tests may need the same package, and apt-get fails beside another one.
        fcntl.flock(lock, fcntl.LOCK_EX)
        if root.exists():
            return root
        with tempfile.TemporaryDirectory(dir=CACHE) as work:
            if not package.endswith(".deb"):
                output("apt-get", "update")
                image = re.search(r"Depends: (linux-image-\S+)", output("apt-cache", "depends", package, env=os.environ | {"LC_ALL": "C"}))
                output("apt-get", "download", image[1] if image else package, cwd=work)
                package = str(next(Path(work).glob("*.deb")))
            output("dpkg", "--extract", package, f"{work}/root")
            os.rename(f"{work}/root", root)
    return root


def modules(kernel: Path) -> list[bytes]:
    """MODULES, each after those that it depends on. One that has no file is built in."""
    files = {file.name.split(".")[0].replace("-", "_"): file for file in kernel.rglob("*.ko*")}

    def load(name: str) -> list[bytes]:
        if not (file := files.pop(name.replace("-", "_"), None)):
            return []
        code = lzma.decompress(file.read_bytes()) if file.suffix == ".xz" else file.read_bytes()
        needed = re.search(rb"\0depends=([^\0]*)", code)[1].decode().split(",")
        return [*(module for other in needed for module in load(other)), code]

    return [module for name in MODULES for module in load(name)]


def write_initrd(work: Path, kernel: Path, command: list[str]) -> None:
    busybox, root = unpack("busybox-static") / "bin/busybox", work / "root"
    root.mkdir()
    shutil.copy(busybox, root)
    for number, code in enumerate(modules(kernel)):
        (root / f"{number:02}.ko").write_bytes(code)
    (root / "init").write_text(INIT)
    (root / "init").chmod(0o755)
    line = shlex.join(["/usr/bin/env", *map("=".join, os.environ.items()), "TMPDIR=/var/tmp", *command])
    (root / "command").write_text(f'cd /var/tmp; {line} </dev/null; echo "\n{STATUS}$?"; /run/busybox poweroff -nf\n')
    output(busybox, "cpio", "-o", "-H", "newc", "-F", work / "initrd", input="\n".join(os.listdir(root)), cwd=root)


def boot(kernel: Path, command: list[str]) -> int:
    """Prints the console, and returns the command's exit code, or 1 if the guest crashed."""
    with tempfile.TemporaryDirectory() as work:
        write_initrd(Path(work), kernel, command)
        output("/sbin/mkfs.ext4", "-q", f"{work}/disk", "4G")
        qemu = ["setpriv", "--pdeathsig=KILL", "qemu-system-x86_64", "-nodefaults", "-no-reboot", "-display", "none", "-serial", "stdio"]
        qemu += ["-m", "2G", "-cpu", "Westmere", "-drive", "file=disk,format=raw,if=virtio,cache=unsafe"]
        qemu += ["-virtfs", "local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap"]
        qemu += ["-kernel", next(kernel.glob("boot/vmlinuz-*")), "-initrd", "initrd"]
        qemu += ["-append", "console=ttyS0 quiet panic=-1 no_timer_check mitigations=off"]
        status = 1
        with subprocess.Popen(qemu, cwd=work, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, errors="replace") as guest:
            for line in guest.stdout:
                print(line, end="", flush=True)
                if found := re.match(rf"{STATUS}(\d+)", line):
                    status = int(found[1])
        return status


if __name__ == "__main__":
    sys.exit(boot(unpack(sys.argv[1]), sys.argv[2:]) if len(sys.argv) > 2 else __doc__)
