"""The CSI driver in a stand-in for its container, and a client for its socket."""

import atexit
import importlib
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, Sequence

import grpc

from machine import BRICKRAFT, PATIENCE, REPOSITORY, WORK, run, spawn, wait_for

run("protoc", f"--proto_path={REPOSITORY}/csi/proto", f"--python_out={WORK}", "csi.proto")
sys.path.append(str(WORK))
PB = importlib.import_module("csi_pb2")
METHODS = {method.name: method for service in PB.DESCRIPTOR.services_by_name.values() for method in service.methods}
KUBELET, STATE, SOCKET = WORK / "kubelet", WORK / "state", WORK / "csi.sock"
# Nothing listens on the first server's port.
COMMAND = ["csi", f"--endpoint=unix://{SOCKET}", "--volume=127.0.0.1:9,h1:rep", f"--state-dir={STATE}"]


def new_cgroup() -> Path:
    """A cgroup (v2) below the test's own."""
    roots = [line.split()[1] for line in Path("/proc/self/mounts").read_text().splitlines() if line.split()[2] == "cgroup2"]
    if not roots:
        roots.append(tempfile.mkdtemp(dir="/run"))
        run("mount", "-t", "cgroup2", "none", roots[0])
    own = Path("/proc/self/cgroup").read_text().split("0::")[1].strip()
    return Path(tempfile.mkdtemp(prefix="brickraft-", dir=roots[0] + own))


class Plugin:
    """The driver with a cgroup and a mount namespace of its own. Only mounts below KUBELET propagate, in both directions."""

    def __init__(self, *flags: str, command: Sequence[object] = (BRICKRAFT, *COMMAND), socket: Path = SOCKET):
        self.command, self.socket = [*command, *flags], socket
        if not KUBELET.exists():
            run("mount", "--mkdir", "--make-shared", "-t", "tmpfs", "none", KUBELET)
        self.start()
        atexit.register(self.kill)

    def start(self) -> None:
        self.cgroup = new_cgroup()
        script = f'echo 0 > {self.cgroup}/cgroup.procs; mount -t tmpfs none /run; exec "$@"'
        self.process = spawn("csi", "unshare", "--mount", "--propagation=unchanged", "sh", "-ec", script, "sh", *self.command)
        wait_for("the driver", self.connect)

    def connect(self) -> bool:
        assert self.process.poll() is None, "the driver ended"
        # Like many clients, this one sends the socket's path as the authority.
        options = [("grpc.default_authority", str(self.socket)), ("grpc.use_local_subchannel_pool", 1)]
        self.channel = grpc.insecure_channel(f"unix://{self.socket}", options)
        return self.code("Probe") == "OK"

    def kill(self) -> None:
        """Kills every process in the container, as its runtime does."""
        (self.cgroup / "cgroup.kill").write_text("1")
        self.process.wait()
        wait_for("the container's end", lambda: "populated 0" in (self.cgroup / "cgroup.events").read_text())
        self.cgroup.rmdir()

    def restart(self) -> None:
        self.kill()
        self.start()

    def send(self, rpc: str, **fields: Any) -> grpc.Future:
        method = METHODS[rpc]
        request, response = getattr(PB, method.input_type.name), getattr(PB, method.output_type.name)
        stub = self.channel.unary_unary(f"/{method.containing_service.full_name}/{rpc}", request.SerializeToString, response.FromString)
        return stub.future(request(**{k: str(v) if isinstance(v, Path) else v for k, v in fields.items()}), timeout=PATIENCE)

    def code(self, rpc: str, **fields: Any) -> str:
        return self.send(rpc, **fields).code().name

    def call(self, rpc: str, **fields: Any) -> Any:
        """The response. Retries while an earlier call is still running."""
        return wait_for(rpc, lambda: (sent := self.send(rpc, **fields)).code().name != "ABORTED" and sent).result()

    def call_with_kills(self, rpc: str, **fields: Any) -> Any:
        """Kills the driver later and later into a call until it finishes in time, and then repeats it, also concurrently."""
        for delay in [0.002, 0.008, 0.03, 0.1, 0.3]:
            sent = self.send(rpc, **fields)
            time.sleep(delay)
            self.restart()
            if sent.code().name == "OK":
                break
        concurrent = [self.send(rpc, **fields) for _ in range(3)]
        response = self.call(rpc, **fields)
        assert all(sent.code().name == "ABORTED" or sent.result() == response for sent in concurrent)
        assert self.call(rpc, **fields) == response
        return response
