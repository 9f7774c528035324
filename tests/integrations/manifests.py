"""The manifests in packaging/kubernetes, submitted to a kube-apiserver that keeps its objects in our store."""

import json
import re
import subprocess

from machine import REPOSITORY, WORK, brickraft, equal, main, run, spawn, succeeds, wait_for

CURL = ["curl", "--silent", "--fail-with-body", "--insecure", "--noproxy", "*", "--oauth2-bearer", "test"]
API = "https://127.0.0.1:6443"
CLUSTER_SCOPED = {"Namespace", "CSIDriver", "ClusterRole", "ClusterRoleBinding", "StorageClass"}


def post(path: str, document: str) -> dict:
    """Creates an object. Unknown and duplicate fields are errors."""
    url = f"{API}{path}?fieldValidation=Strict"
    return json.loads(run(*CURL, "--header", "Content-Type: application/yaml", "--data-binary", "@-", url, stdin=document))


def create(document: str) -> dict:
    version, kind = (re.findall(rf"^{key}: (.*)", document, re.MULTILINE)[0] for key in ["apiVersion", "kind"])
    namespace = "brickraft" if "namespace: brickraft" in document else "default"
    scope = "" if kind in CLUSTER_SCOPED else f"/namespaces/{namespace}"
    plural = kind.lower() + ("es" if kind.endswith("s") else "s")
    return post(f"/{'api' if version == 'v1' else 'apis'}/{version}{scope}/{plural}", document)


def controller_may(**attributes: str) -> bool:
    review = {"spec": {"user": "system:serviceaccount:brickraft:controller", "resourceAttributes": attributes}}
    return post("/apis/authorization.k8s.io/v1/subjectaccessreviews", json.dumps(review))["status"]["allowed"]


def start_api_server() -> subprocess.Popen:
    (WORK / "tokens").write_text("test,admin,admin,system:masters\n")
    run("openssl", "ecparam", "-name", "prime256v1", "-genkey", "-noout", "-out", "accounts.key")
    flags = """
        --etcd-servers=http://127.0.0.1:2379 --cert-dir=certs --bind-address=127.0.0.1 --advertise-address=192.0.2.10
        --service-cluster-ip-range=10.0.0.0/24 --token-auth-file=tokens --authorization-mode=RBAC --allow-privileged
        --service-account-issuer=https://h1 --service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key
        --disable-admission-plugins=ServiceAccount
    """
    server = spawn("kube-apiserver", "kube-apiserver", *flags.split())
    for path in ["/readyz", "/api/v1/namespaces/default"]:
        wait_for(path, lambda: succeeds(*CURL, API + path))
    return server


def create_all() -> list[dict]:
    files = sorted((REPOSITORY / "packaging/kubernetes").glob("*.yaml"))
    return [create(document) for file in files for document in file.read_text().split("\n---\n")]


def accepted() -> None:
    start_api_server()
    workloads = [item for item in create_all() if item["kind"] in ["Deployment", "DaemonSet"]]
    equal(len(workloads), 3)
    # Pods pass admission checks that their templates do not.
    for item in workloads:
        pod = {"metadata": {"name": item["metadata"]["name"]}, "spec": item["spec"]["template"]["spec"]}
        for container in post(f"/api/v1/namespaces/{item['metadata']['namespace']}/pods", json.dumps(pod))["spec"]["containers"]:
            if container["name"] == "brickraft":
                # An unknown flag before --help is an error.
                brickraft(*container["args"], "--help")
    wait_for("the cluster role", lambda: controller_may(verb="create", resource="persistentvolumes"))
    wait_for("the role", lambda: controller_may(verb="update", group="coordination.k8s.io", resource="leases", namespace="brickraft"))
    snapshots = {"group": "snapshot.storage.k8s.io", "resource": "volumesnapshotcontents"}
    assert controller_may(verb="patch", subresource="status", **snapshots) and not controller_may(verb="create", **snapshots)
    assert not controller_may(verb="get", resource="secrets")
    keys = run("etcdctl", "--dial-timeout=60s", "--command-timeout=60s", "get", "--keys-only", "--prefix", "/registry/csidrivers/")
    equal(keys.split(), ["/registry/csidrivers/brickraft.csi"])


if __name__ == "__main__":
    main(globals())
