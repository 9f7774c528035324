"""A Kubernetes cluster of one real node, inside node.sh, with stand-ins for what no package has: its DNS and the CSI sidecars."""

import json
import os
import signal
import ssl
import threading
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import grpc

from machine import BRICKRAFT, PATIENCE, REPOSITORY, WORK, run, spawn, succeeds, wait_for
from plugin import PB

# node.sh gives the node these addresses.
NODE, API, DNS = "10.9.0.10", "https://10.96.0.1", "10.96.0.10"
# Busybox. It ignores its arguments and sleeps, unless the pod has a command.
IDLE = "localhost/idle:1"
CONTAINERD = f"""
version = 2
disabled_plugins = ["io.containerd.snapshotter.v1.aufs", "io.containerd.snapshotter.v1.zfs", "io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{IDLE}"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {{bin_dir = "/usr/lib/cni", conf_dir = "{WORK}/cni"}}
"""
KUBECONFIG = f"""
apiVersion: v1
kind: Config
current-context: test
contexts: [{{name: test, context: {{cluster: test, user: test, namespace: storage}}}}]
users: [{{name: test, user: {{token: test}}}}]
clusters: [{{name: test, cluster: {{server: "{API}", certificate-authority: certs/apiserver.crt}}}}]
"""
KUBELET = f"""
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {{anonymous: {{enabled: true}}, webhook: {{enabled: false}}}}
authorization: {{mode: AlwaysAllow}}
clusterDNS: [{DNS}]
clusterDomain: cluster.local
protectKernelDefaults: true
makeIPTablesUtilChains: false
failSwapOn: false
oomScoreAdj: 0
evictionHard: {{memory.available: 1Mi}}
imageGCHighThresholdPercent: 100
volumePluginDir: {WORK}/flex
seccompDefault: true
syncFrequency: 15s
"""


def kubectl(*words: object, stdin: str = "") -> str:
    return run("kubectl", *words, stdin=stdin)


def create(kind: str, name: str, spec: dict, *flags: str) -> None:
    kubectl("create", "-f-", *flags, stdin=json.dumps({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec}))


def items(path: str) -> list[dict]:
    """Lists objects, for polling: kubectl costs far more CPU time."""
    time.sleep(0.5)
    request = urllib.request.Request(API + path, headers={"Authorization": "Bearer test"})
    with urllib.request.urlopen(request, timeout=PATIENCE, context=ssl.create_default_context(cafile="certs/apiserver.crt")) as response:
        return json.load(response)["items"]


def load_image(name: str) -> None:
    """Moves an image from buildah to containerd."""
    run("buildah", "push", name, f"docker-archive:image.tar:{name}")
    run("ctr", "--namespace=k8s.io", "images", "import", "image.tar")
    run("buildah", "rmi", name)
    os.remove("image.tar")


def start_runtime() -> None:
    os.mkdir("cni")
    bridge = {"type": "bridge", "isDefaultGateway": True, "ipam": {"type": "host-local", "subnet": "10.88.0.0/24"}}
    Path("cni/pods.conflist").write_text(json.dumps({"cniVersion": "1.0.0", "name": "pods", "plugins": [bridge]}))
    Path("containerd.toml").write_text(CONTAINERD)
    spawn("containerd", "containerd", "--config=containerd.toml")
    run("dpkg", "--extract", next(REPOSITORY.glob("target/union/debs/busybox-static_*")), "idle")
    for name in set(run("idle/bin/busybox", "--list").split()) - {"busybox"}:
        os.symlink("busybox", f"idle/bin/{name}")
    entry = json.dumps(["/bin/sh", "-c", "trap exit TERM; sleep 100000 & wait"])
    Path("idle/Containerfile").write_text(f"FROM scratch\nCOPY bin /bin\nENTRYPOINT {entry}\n")
    run("buildah", "build", "--tag", IDLE, "idle")
    wait_for("containerd", lambda: succeeds("ctr", "version"))
    load_image(IDLE)


def start() -> None:
    os.environ.update(KUBECONFIG=f"{WORK}/kubeconfig", HOME=str(WORK), no_proxy="*", NO_PROXY="*")
    Path("kubeconfig").write_text(KUBECONFIG)
    Path("kubelet.yaml").write_text(KUBELET)
    Path("tokens").write_text("test,admin,admin,system:masters\n")
    run("openssl", "ecparam", "-name", "prime256v1", "-genkey", "-noout", "-out", "accounts.key")
    os.symlink(BRICKRAFT, "etcd")
    spawn("store", WORK / "etcd", "--data-dir=/run/store")
    flags = f"""
        --etcd-servers=http://127.0.0.1:2379 --cert-dir=certs --secure-port=443 --advertise-address={NODE} --allow-privileged
        --service-cluster-ip-range=10.96.0.0/24 --token-auth-file=tokens --authorization-mode=RBAC --service-account-issuer={API}
        --service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key
    """
    spawn("apiserver", "kube-apiserver", *flags.split())
    start_runtime()
    wait_for("the API server", lambda: time.sleep(1) or succeeds("kubectl", "get", "--raw=/readyz"))
    common = ["--kubeconfig=kubeconfig", "--leader-elect=false", "--secure-port=0"]
    spawn("manager", "kube-controller-manager", *common, "--root-ca-file=certs/apiserver.crt", f"--flex-volume-plugin-dir={WORK}/flex")
    spawn("scheduler", "kube-scheduler", *common)
    spawn("kubelet", "kubelet", "--config=kubelet.yaml", "--kubeconfig=kubeconfig", f"--node-ip={NODE}")
    threading.Thread(target=serve_dns, daemon=True).start()


def serve_dns() -> None:
    """Publishes the ready endpoints of Services, as CoreDNS does for headless ones."""
    hosts = WORK / "endpoints"
    hosts.touch()
    flags = f"--no-daemon --conf-file=/dev/null --no-resolv --no-hosts --local=/#/ --bind-interfaces --listen-address={DNS}"
    server = spawn("dns", "dnsmasq", *flags.split(), f"--addn-hosts={hosts}")
    while True:
        lines = ""
        with suppress(OSError):
            for found in items("/apis/discovery.k8s.io/v1/namespaces/storage/endpointslices"):
                service = found["metadata"]["labels"]["kubernetes.io/service-name"] + ".storage.svc.cluster.local"
                ready = [pod for pod in found["endpoints"] or [] if pod["conditions"]["ready"]]
                lines += "".join(f"{pod['addresses'][0]} {pod['hostname']}.{service} {service}\n" for pod in ready)
            if lines != hosts.read_text():
                hosts.write_text(lines)
                server.send_signal(signal.SIGHUP)


def register(pod: dict) -> None:
    """Does the work of a node plugin's registrar."""
    flags = dict(flag.split("=") for flag in pod["spec"]["containers"][1]["args"])
    fields = [b"CSIPlugin", b"brickraft.csi", flags["--kubelet-registration-path"].encode(), b"1.0.0"]
    info = b"".join(bytes([number << 3 | 2, len(field)]) + field for number, field in enumerate(fields, 1))
    handler = grpc.unary_unary_rpc_method_handler
    methods = {"GetInfo": handler(lambda *_: info), "NotifyRegistrationStatus": handler(lambda *_: b"")}
    server = grpc.server(ThreadPoolExecutor(2), [grpc.method_handlers_generic_handler("pluginregistration.Registration", methods)])
    server.add_insecure_port("unix:///var/lib/kubelet/plugins_registry/brickraft.sock")
    server.start()
    threading.Thread(target=server.wait_for_termination, daemon=True).start()


def provision(pod: dict, name: str) -> None:
    """Creates a ReadWriteMany claim, and does the work of a controller pod's provisioner for it."""
    common = {"storageClassName": "brickraft", "accessModes": ["ReadWriteMany"]}
    create("PersistentVolumeClaim", name, common | {"resources": {"requests": {"storage": "1Gi"}}})
    # The socket's own path is too long for an address.
    os.symlink(f"/var/lib/kubelet/pods/{pod['metadata']['uid']}/volumes/kubernetes.io~empty-dir/socket/csi.sock", f"/run/{name}.sock")
    capability = {"mount": {}, "access_mode": {"mode": "MULTI_NODE_MULTI_WRITER"}}
    request = PB.CreateVolumeRequest(name=name, volume_capabilities=[capability], capacity_range={"required_bytes": 1 << 30})
    with grpc.insecure_channel(f"unix:///run/{name}.sock") as channel:
        response = channel.unary_unary("/csi.v1.Controller/CreateVolume")(request.SerializeToString(), timeout=PATIENCE)
    storage_class = json.loads(kubectl("get", "storageclass", "brickraft", "-ojson"))
    source = {"driver": storage_class["provisioner"], "volumeHandle": PB.CreateVolumeResponse.FromString(response).volume.volume_id}
    spec = common | {"capacity": {"storage": "1Gi"}, "csi": source, "mountOptions": storage_class.get("mountOptions")}
    create("PersistentVolume", name, spec, f"--as=system:serviceaccount:storage:{pod['spec']['serviceAccountName']}")
