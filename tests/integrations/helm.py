"""The Helm chart on a real node. The steps of `main` build on each other."""

import json
import os
import shutil
import time
from pathlib import Path

import kubelet
from kubelet import create, kubectl
from machine import BRICKRAFT, REPOSITORY, WORK, equal, refused, run, succeeds, wait_for

PACKAGING = REPOSITORY / "packaging/kubernetes"
SERVERS = [f"brickraft-server-{number}" for number in range(3)]
OLD, NEW = "localhost/brickraft:1", "localhost/brickraft:2"
CHART = [
    "brickraft",
    PACKAGING / "chart",
    "--set=sidecars.registry=localhost,sidecars.provisioner=idle:1,sidecars.resizer=idle:1,sidecars.registrar=idle:1",
    "--set=servers.antiAffinity=preferred,servers.dnsCacheSeconds=2,servers.resources.requests.memory=128Mi,controller.replicas=1",
    f"--set=image={OLD}",
]
WRITERS = ["a", "b"]
# Appends through one descriptor, and syncs, renames and reads files. Any error ends the pod.
WRITER = """
exec 3>> /data/log
n=0
until [ -e /data/stop ]; do
    n=$((n + 1))
    echo $HOSTNAME $n >&3
    echo $n > /data/$HOSTNAME.new
    sync /data/$HOSTNAME.new /data/log
    mv /data/$HOSTNAME.new /data/$HOSTNAME
    [ "$(cat /data/$HOSTNAME)" = $n ]
    echo $n
    sleep 1
done
"""


def pods(prefix: str = "brickraft-") -> list[dict]:
    return [pod for pod in kubelet.items("/api/v1/namespaces/storage/pods") if pod["metadata"]["name"].startswith(prefix)]


def is_ready(pod: dict) -> bool:
    conditions = {condition["type"]: condition["status"] for condition in pod["status"].get("conditions", [])}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]


def wait_until_ready(image: str) -> None:
    for prefix in [*reversed(SERVERS), "brickraft-node", "brickraft-controller"]:
        wait_for(prefix, lambda: [(is_ready(pod), pod["spec"]["containers"][0]["image"]) for pod in pods(prefix)] == [(True, image)])


def admin(*words: str, server: int = 1) -> str:
    return kubectl("exec", SERVERS[server], "--", "brickraft", "--mode=script", *words)


def host(server: int) -> str:
    return f"{SERVERS[server]}.brickraft-server.storage.svc.cluster.local"


def start_pod(name: str, script: str) -> None:
    container = {"name": "main", "image": kubelet.IDLE, "command": ["sh", "-ec", script]}
    spec = {
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": 1,
        "securityContext": {"runAsUser": 1000, "fsGroup": 2000},
        "containers": [container | {"volumeMounts": [{"name": "data", "mountPath": "/data"}]}],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "shared"}}],
    }
    create("Pod", f"app-{name}", spec)
    wait_for(name, lambda: pods(f"app-{name}")[0]["status"]["phase"] != "Pending")


def rounds(writer: str) -> int:
    log = kubectl("logs", f"app-{writer}")
    assert pods(f"app-{writer}")[0]["status"]["phase"] != "Failed" and all(map(str.isdigit, log.split())), log[-500:]
    return len(log.split())


def check_progress() -> None:
    for writer in WRITERS:
        before = rounds(writer)
        wait_for(f"the progress of {writer}", lambda: rounds(writer) > before + 1)


def check_data() -> None:
    lines = kubectl("exec", "app-reader", "--", "cat", "/data/log").splitlines()
    equal(sorted(lines), sorted(f"app-{writer} {n + 1}" for writer in WRITERS for n in range(rounds(writer))))


def check_values() -> None:
    bad = "image= sidecars.registry= servers.copies=4 servers.replicas=2,servers.copies=2 servers.enabled=false servers.antiAffinity=no"
    for value in bad.split():
        refused(f"`{value.split('=')[0]}`", "helm", "template", *CHART, f"--set={value}")
    for value, has_servers in [("servers.antiAffinity=required", True), (r"servers.enabled=false,volumes={h1\,h2:rep}", False)]:
        text = run("helm", "template", *CHART, "--namespace=default", f"--set={value}")
        equal(("StatefulSet" in text, "--volume=h1,h2:rep" not in text), (has_servers, has_servers))
        kubectl("create", "--dry-run=server", "--validate=strict", "-f-", stdin=text)


def check_snapshots() -> None:
    """The snapshotter and its class come with the snapshot CRDs, which this cluster lacks."""
    crds = "--api-versions=snapshot.storage.k8s.io/v1"
    for flags, expected in [([], (False, False)), ([crds], (True, True)), ([crds, "--set=volumeSnapshotClass.name="], (True, False))]:
        text = run("helm", "template", *CHART, *flags)
        equal(("csi-snapshotter" in text, "kind: VolumeSnapshotClass" in text), expected)


def install() -> None:
    Path("new-program").write_bytes(Path(BRICKRAFT).read_bytes() + b"new")
    for image, program in [(OLD, BRICKRAFT), (NEW, WORK / "new-program")]:
        run(PACKAGING / "build-image", image, program)
        kubelet.load_image(image)
    for name in [f"{disk}-{server}" for disk in ["store", "brick"] for server in SERVERS]:
        # In memory, so that other tests do not slow its syncs.
        run("truncate", "--size=4G", f"/run/{name}.img")
        run("mkfs.ext4", "-E", "lazy_journal_init", f"/run/{name}.img")
        run("mount", "--mkdir", "-o", "loop,noinit_itable", f"/run/{name}.img", name)
        spec = {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "100Gi"}, "hostPath": {"path": str(WORK / name)}}
        create("PersistentVolume", name, spec | {"claimRef": {"namespace": "storage", "name": name}})
    run("helm", "install", *CHART, "--create-namespace")
    wait_until_ready(OLD)


def check_security() -> None:
    address = pods(SERVERS[1])[0]["status"]["podIP"]
    refused("credential", BRICKRAFT, f"--server={address}", "volume", "set", "claims", "user.owner", "me")
    os.mkdir("point")
    refused("credential", BRICKRAFT, "mount", f"{address}:claims", "point")
    equal([succeeds("curl", "--fail", f"http://{address}:{port}/version") for port in [2381, 2379]], [True, False])


def share_a_claim() -> None:
    kubelet.register(pods("brickraft-node")[0])
    kubelet.provision(pods("brickraft-controller")[0], "shared")
    start_pod("reader", "touch /data/log; sleep 100000")
    for writer in WRITERS:
        start_pod(writer, WRITER)
    check_progress()


def mount_programs() -> set[bytes]:
    """The last bytes of the programs that serve mounts."""
    pids = run("pgrep", "--full", "brickraft mount .*globalmount").split()
    return {Path(f"/proc/{pid}/exe").read_bytes()[-3:] for pid in pids}


def upgrade() -> None:
    """The update begins while a copy is stale, and must stop no server until that is healed."""
    brick = f"{host(0)}:/bricks/claims"
    admin("volume", "reset-brick", "claims", brick, "start")
    wait_for("one unready server", lambda: [is_ready(pod) for pod in pods("brickraft-server")] == [False, True, True])
    wait_for("the budget", lambda: kubelet.items("/apis/policy/v1/poddisruptionbudgets")[0]["status"]["currentHealthy"] == 2)
    eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": SERVERS[1]}})
    Path("eviction").write_text(eviction)
    refused("disruption budget", "kubectl", "create", f"--raw=/api/v1/namespaces/storage/pods/{SERVERS[1]}/eviction", "-feviction")
    before = [pod["metadata"]["uid"] for pod in pods("brickraft-server")]
    run("helm", "upgrade", *CHART, f"--set=image={NEW}")
    wait_for("the mount's upgrade", lambda: time.sleep(3) or b"new" in mount_programs())
    for _ in range(3):
        check_progress()
    equal([pod["metadata"]["uid"] for pod in pods("brickraft-server")], before)
    admin("kubernetes", "ready", server=2)
    admin("volume", "reset-brick", "claims", brick, "commit", "force")
    wait_until_ready(NEW)
    check_progress()
    equal(len(json.loads(admin("--json", "credential", "list"))), 2)


def rotate_credential() -> None:
    old = kubectl("get", "secret", "brickraft-node", r"-ojsonpath={.metadata.annotations.brickraft\.csi/credential}")
    (file,) = Path("/var/lib/brickraft-csi/staged").glob("*/credential")
    before = file.read_text()
    kubectl("annotate", "secret", "brickraft-node", "brickraft.csi/cluster-")
    wait_for("the mount's new credential", lambda: file.read_text() != before)
    admin("credential", "revoke", old)
    check_progress()


def replace_first_server() -> None:
    """It returns with empty disks, and must not start a second pool."""
    kubectl("cordon", "node1")
    kubectl("delete", "pod", SERVERS[0])
    shutil.rmtree(f"store-{SERVERS[0]}/data")
    shutil.rmtree(f"brick-{SERVERS[0]}/claims")
    kubectl("uncordon", "node1")
    wait_for("the new pod", lambda: [pod["status"]["phase"] for pod in pods(SERVERS[0])] == ["Running"])
    wait_for("its advice", lambda: time.sleep(2) or f"peer probe {host(0)}" in kubectl("logs", SERVERS[0], "-csetup"))
    assert not is_ready(pods(SERVERS[0])[0])
    admin("peer", "probe", host(0))
    wait_until_ready(NEW)
    check_progress()


def stop_writers() -> None:
    kubectl("exec", "app-reader", "--", "touch", "/data/stop")
    wait_for("the writers' end", lambda: [pod["status"]["phase"] for pod in pods("app-")].count("Succeeded") == len(WRITERS))
    check_data()
    equal({container["restartCount"] for pod in pods() for container in pod["status"]["containerStatuses"]}, {0})


def restart_everything() -> None:
    kubectl("delete", "pods", "--selector=app.kubernetes.io/name=brickraft")
    wait_until_ready(NEW)
    check_data()


def reinstall() -> None:
    """All servers are down at once, and their disks stay."""
    run("helm", "uninstall", "brickraft")
    wait_for("the end of the pods", lambda: not pods())
    run("helm", "install", *CHART)
    wait_until_ready(OLD)
    check_data()


def check_logs() -> None:
    def is_logged() -> bool:
        time.sleep(2)
        lines = kubectl("logs", "daemonset/brickraft-node").splitlines()
        return any("claims/csi/shared" in line and "was stopped" in line for line in lines)

    admin("volume", "stop", "claims")
    assert not succeeds("kubectl", "exec", "app-reader", "--", "sh", "-c", "sleep 5; echo > /data/late && sync /data/late")
    wait_for("the mount's log", is_logged)


def main() -> None:
    assert os.getppid() == 1, "run this through node.sh"
    steps = [kubelet.start, check_values, install, check_security, share_a_claim, upgrade, rotate_credential, replace_first_server]
    try:
        for step in [check_snapshots, *steps, stop_writers, restart_everything, reinstall, check_logs]:
            print(time.strftime("%X"), step.__name__, flush=True)
            step()
    except BaseException:
        for log in [*WORK.glob("*.log"), *Path("/var/log/pods").rglob("*.log"), *Path("/var/log/brickraft").glob("*")]:
            print(f"--- {log}", *log.read_text(errors="replace").splitlines()[-15:], sep="\n", flush=True)
        print(kubectl("get", "pods,events"))
        raise


if __name__ == "__main__":
    main()
