"""Data that Debian's etcd has made, moved to us and back. ETCD_BIN names a directory with another version's programs."""

import importlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import grpc

import manifests
from machine import BRICKRAFT, IS_SOAK, PATIENCE, REPOSITORY, WORK, brickraft, end, equal, main, refused, run, spawn, wait_for

run("protoc", f"--proto_path={REPOSITORY}/net/etcd/proto", f"--python_out={WORK}", "rpc.proto", "mvcc.proto", "auth.proto")
sys.path.append(str(WORK))
PB = importlib.import_module("rpc_pb2")
KEYS = 102_000 if IS_SOAK else 12_000
METHODS = {method.name: method for service in PB.DESCRIPTOR.services_by_name.values() for method in service.methods}
BIN = Path(os.environ.get("ETCD_BIN", "/usr/bin"))
ETCD, OURS = BIN / "etcd", WORK / "etcd"
ETCDCTL = [BIN / "etcdctl", "--dial-timeout=60s", "--command-timeout=120s"]
ETCDUTL = BIN / ("etcdutl" if (BIN / "etcdutl").exists() else "etcdctl")
EVERYTHING = {"key": b"\0", "range_end": b"\0"}


class Client:
    """Has a method for each RPC."""

    def __init__(self, user: str = "", host: int = 1):
        options = {"max_receive_message_length": -1, "max_reconnect_backoff_ms": 200, "enable_http_proxy": 0, "use_local_subchannel_pool": 1}
        self.channel = grpc.insecure_channel(f"127.0.0.{host}:2379", [(f"grpc.{name}", value) for name, value in options.items()])
        self.metadata: list[tuple[str, str]] = []
        wait_for("a leader", lambda: self.attempt("Authenticate", name="") in ["FAILED_PRECONDITION", "INVALID_ARGUMENT"])
        if user:
            name, password = user.split(":")
            self.metadata = [("token", self.Authenticate(name=name, password=password).token)]

    def __getattr__(self, name: str) -> Any:
        method = METHODS[name]
        request, response = (getattr(PB, message.name) for message in [method.input_type, method.output_type])
        kind = self.channel.stream_stream if name == "Watch" else self.channel.unary_unary
        call = kind(f"/{method.containing_service.full_name}/{name}", request.SerializeToString, response.FromString)
        return lambda *stream, **fields: call(*stream or [request(**fields)], metadata=self.metadata, timeout=PATIENCE)

    def attempt(self, method: str, **fields: Any) -> str:
        try:
            getattr(self, method)(**fields)
        except grpc.RpcError as error:
            return error.code().name
        return "OK"

    def encoded_keys(self, revision: int) -> bytes:
        """The answer for all keys, without its header. Python would take long to decode it."""
        call = self.channel.unary_unary("/etcdserverpb.KV/Range", PB.RangeRequest.SerializeToString)
        answer = call(PB.RangeRequest(**EVERYTHING, revision=revision), metadata=self.metadata, timeout=PATIENCE)
        assert answer.count(b"key/") > KEYS - 7000
        return answer[2 + answer[1] :]

    def revision(self) -> int:
        return self.Range(key=b"-").header.revision


def start(program: Path, data: str, *flags: str) -> subprocess.Popen:
    timing = ["--bcrypt-cost=4", "--max-txn-ops=2000", "--auth-token-ttl=3600"]
    return spawn(data, program, f"--data-dir={data}", *timing, *flags)


def dump(client: Client, compacted: int) -> dict:
    """All that clients can see: the keys now and at the compaction, every event between, leases, users and roles."""
    revision, events = client.revision(), []
    equal(client.attempt("Range", key=b"-", revision=compacted - 1), "OUT_OF_RANGE")
    watch = client.Watch(iter([PB.WatchRequest(create_request={**EVERYTHING, "start_revision": compacted + 1, "prev_kv": True})]))
    while not events or events[-1].kv.mod_revision < revision:
        events.extend(next(watch).events)
    watch.cancel()
    leases = [client.LeaseTimeToLive(ID=lease.ID, keys=True) for lease in client.LeaseLeases().leases]
    return {
        "revision": revision,
        "keys": [client.encoded_keys(at) for at in [compacted, revision]],
        "events": [event.SerializeToString() for event in events],
        "leases": {lease.ID: (lease.grantedTTL, sorted(lease.keys)) for lease in leases},
        "users": {name: list(client.UserGet(name=name).roles) for name in client.UserList().users},
        "roles": {name: str(list(client.RoleGet(role=name).perm)) for name in client.RoleList().roles if name != "root"},
    }


def compare(expected: dict, compacted: int) -> Client:
    root = Client("root:pw")
    for part, found in dump(root, compacted).items():
        equal((part, found), (part, expected[part]))
    alice = Client("alice:second")
    equal([alice.attempt("Range", key=key) for key in [b"team/1", b"key/1"]], ["OK", "PERMISSION_DENIED"])
    for name, password in [("alice", "first"), ("by-certificate", "")]:
        assert Client().attempt("Authenticate", name=name, password=password) != "OK"
    assert Client().attempt("Range", key=b"team/1") != "OK"
    return root


def put_many(client: Client, numbers: range, value: bytes) -> None:
    for first in range(0, len(numbers), 1000):
        puts = [{"key": b"key/%d" % n, "value": value * (40 if n % 50 == 0 else 1), "lease": 7 * (n % 100 == 0)} for n in numbers[first:][:1000]]
        client.Txn(success=[{"request_put": put} for put in puts])


def fill(keys: int) -> None:
    client = Client()
    for lease in [7, 8, 1 << 62]:
        client.LeaseGrant(ID=lease, TTL=90_000 + lease % 10)
    put_many(client, range(keys), b"first")


def make_history(keys: int) -> int:
    """Every kind of entry in etcd's log, and requests that fail when they are applied. Returns the compaction revision."""
    client = Client()
    put_many(client, range(0, keys, 17), b"second")
    client.DeleteRange(key=b"key/11", range_end=b"key/12")
    compacted = client.Put(key=bytes(range(256)), value=os.urandom(1_400_000)).header.revision
    put_many(client, range(0, keys, 19), b"third")
    client.Compact(revision=compacted, physical=True)
    client.Put(key=b"key/1", lease=8, ignore_value=True)
    client.LeaseRevoke(ID=8)
    client.LeaseGrant(ID=9, TTL=80_000)
    client.Txn(compare=[{"key": b"key/2", "version": 5}], success=[{"request_put": {"key": b"wrong"}}], failure=[{"request_put": {"key": b"right"}}])
    client.Alarm(action="ACTIVATE", memberID=1, alarm="NOSPACE")
    equal(client.attempt("Put", key=b"no space"), "RESOURCE_EXHAUSTED")
    client.Alarm(action="DEACTIVATE", memberID=1, alarm="NOSPACE")
    commands = """
        user add root:pw; user add alice:first; user add gone:x; user add by-certificate --no-password; user delete gone
        role add team; role add other; role add gone; role delete gone; role grant-permission --prefix team readwrite team/
        role grant-permission other read a z; role grant-permission team write x; role revoke-permission team x
        user grant-role alice team; user grant-role alice other; user revoke-role alice other
        auth enable; --user=root:pw auth disable; put open 1; auth enable
    """
    for command in commands.strip().replace("\n", ";").split(";"):
        run(*ETCDCTL, *command.split())
    Client("root:pw").UserChangePassword(name="alice", password="second")
    alice = Client("alice:second")
    equal([alice.attempt("Put", key=key) for key in [b"denied", b"team/1"]], ["PERMISSION_DENIED", "OK"])
    equal(alice.attempt("LeaseRevoke", ID=7), "PERMISSION_DENIED")
    return compacted


def use(client: Client) -> None:
    put_many(client, range(5000), b"later")
    client.DeleteRange(key=b"key/22", range_end=b"key/23")
    client.LeaseRevoke(ID=7)
    client.UserAdd(name="bob", password="pw")


def checksums(directory: str) -> str:
    return run("sh", "-c", f"find {directory} -printf '%p %T@\\n' -type f -exec cksum {{}} + | sort")


def snapshots() -> None:
    server = start(ETCD, "old")
    fill(KEYS)
    compacted = make_history(KEYS)
    expected = dump(Client("root:pw"), compacted)
    run(*ETCDCTL, "--user=root:pw", "snapshot", "save", "in.db")
    end(server)
    brickraft("snapshot", "restore", "in.db", "--data-dir=new")
    server = start(OURS, "new")
    client = compare(expected, compacted)
    use(client)
    expected = dump(client, compacted)
    run(*ETCDCTL, "--user=root:pw", "snapshot", "save", "out.db")
    end(server)
    for file in ["in.db", "out.db"]:
        theirs, ours = (json.loads(run(tool, "snapshot", "status", file, "-w", "json")) for tool in [ETCDUTL, BRICKRAFT])
        equal((ours["hash"], ours["revision"]), (theirs["hash"], theirs["revision"]))
    run(ETCDUTL, "snapshot", "restore", "out.db", "--data-dir=back")
    start(ETCD, "back")
    client = compare(expected, compacted)
    # etcd can change our tree: this merges its pages, and `snapshot status` checks them.
    client.Compact(revision=client.DeleteRange(key=b"key/3", range_end=b"key/9").header.revision, physical=True)
    run(*ETCDCTL, "--user=root:pw", "snapshot", "save", "again.db")
    run(ETCDUTL, "snapshot", "status", "again.db")


def data_directory() -> None:
    server = start(ETCD, "old", "--snapshot-count=50")
    fill(KEYS)
    migrate = [BRICKRAFT, "migrate", "etcd", "--from=old", "--data-dir=new"]
    refused("etcd is running", *migrate)
    end(server)
    shutil.copy("old/member/snap/db", "early.db")
    server = start(ETCD, "old")
    compacted = make_history(KEYS)
    expected = dump(Client("root:pw"), compacted)
    end(server, signal.SIGKILL)
    # So the whole history is only in the log.
    shutil.copy("early.db", "old/member/snap/db")
    before = checksums("old")
    refused("brickraft migrate etcd --from old", OURS, "--data-dir=old")
    refused("must be outside", *migrate[:-1], "--data-dir=old/new")
    assert f"{KEYS} keys" in run(*migrate, "--dry-run") and not Path("new").exists()
    for sign in ["kv.redb", "migrated"]:
        attempt = spawn("migrate", *migrate)
        wait_for(sign, lambda: any(Path("new", member, sign).exists() for member in ["member.restoring", "member"]) or attempt.poll())
        end(attempt, signal.SIGKILL)
    equal(run(*migrate).splitlines()[-1], run(*migrate).splitlines()[-1])
    equal((checksums("old"), os.listdir("new")), (before, ["member"]))
    start(OURS, "new")
    use(compare(expected, compacted))


def transactions() -> None:
    """Those that etcd may accept although our store would not."""

    def put(key: bytes, **more: Any) -> dict:
        return {"request_put": {"key": key, **more}}

    def nested(*ops: dict) -> dict:
        return {"request_txn": {"success": ops}}

    server = start(ETCD, "old")
    fill(1)
    commands = "user add root:pw; user add app:pw; role add app; role grant-permission --prefix app write app/; user grant-role app app; auth enable"
    for command in commands.split(";"):
        run(*ETCDCTL, *command.split())
    end(server)
    shutil.copy("old/member/snap/db", "early.db")
    theirs, ours = (json.loads(run(tool, "snapshot", "status", "early.db", "-w", "json")) for tool in [ETCDUTL, BRICKRAFT])
    equal((ours["hash"], ours["revision"]), (theirs["hash"], theirs["revision"]))
    server = start(ETCD, "old")
    app, read = Client("app:pw"), {"request_range": {"key": b"key/0"}}
    for op in [put(b"app/previous", prev_kv=True), put(b"app/lease", lease=7), nested(read, put(b"app/nested")), nested(put(b"foreign"))]:
        app.attempt("Txn", success=[op])
    equal(app.attempt("Txn", success=[read, put(b"app/denied")]), "PERMISSION_DENIED")
    Client("root:pw").Txn(success=[{"request_delete_range": {"key": b"x", "range_end": b"\0"}}, put(b"y")])
    end(server, signal.SIGKILL)
    shutil.copy("early.db", "old/member/snap/db")
    migrate = ["migrate", "etcd", "--from=old", "--data-dir=new"]
    equal(re.findall('a transaction on "(.*?)"', brickraft(*migrate, "--dry-run")), ["app/previous", "app/lease", "app/nested", "foreign", "x"])
    brickraft(*migrate)
    start(OURS, "new")
    root = Client("root:pw")
    equal([kv.key for kv in root.Range(**EVERYTHING).kvs], [b"app/lease", b"app/nested", b"app/previous", b"key/0"])
    status = root.Status()
    equal((status.storageVersion, status.HasField("downgradeInfo"), status.downgradeInfo.enabled), ("3.5.0", True, False))


def cluster() -> None:
    def member(program: Path, data: str, n: int) -> subprocess.Popen:
        ports = {"listen-client": 2379, "advertise-client": 2379, "listen-peer": 2380, "initial-advertise-peer": 2380}
        urls = [f"--{name}-urls=http://127.0.0.{n}:{port}" for name, port in ports.items()]
        members = ",".join(f"m{other}=http://127.0.0.{other}:2380" for other in [1, 2, 3])
        return start(program, f"{data}{n}", f"--name=m{n}", f"--initial-cluster={members}", "--election-timeout=5000", *urls)

    def ids(client: Client) -> list[int]:
        return sorted(member.ID for member in client.MemberList().members)

    servers = {n: member(ETCD, "old", n) for n in [1, 2, 3]}
    fill(10)
    clients = {n: Client(host=n) for n in servers}
    expected = ids(clients[1]), list(clients[1].Range(**EVERYTHING).kvs)
    leader = next(n for n, client in clients.items() if (status := client.Status()).leader == status.header.member_id)
    for n in servers.keys() - {leader}:
        end(servers[n], signal.SIGKILL)
    assert clients[leader].attempt("Put", key=b"uncommitted") != "OK"
    end(servers[leader], signal.SIGKILL)
    migrate = ["migrate", "etcd", f"--from=old{leader}"]
    for n in servers:
        assert "1 writes at the end of the log" in brickraft(*migrate, f"--data-dir=new{n}", f"--name=m{n}")
        servers[n] = member(OURS, "new", n)
    for client in [Client(host=n) for n in servers]:
        equal((ids(client), list(client.Range(**EVERYTHING).kvs)), expected)
    for server in servers.values():
        end(server, signal.SIGKILL)
    brickraft(*migrate, "--data-dir=alone", "--name=default", "--initial-cluster=default=http://localhost:2380", "--include-uncommitted")
    start(OURS, "alone")
    equal(Client().Range(key=b"uncommitted").count, 1)


def own_records() -> None:
    """They survive a stay in etcd, which does not show them."""
    server = spawn("server", BRICKRAFT, "server", "--data-dir=first")
    wait_for("the server", lambda: "\nready" in "\n" + Path("server.log").read_text())
    brickraft("volume", "create", "kept", f"h1:{WORK}/brick", "force")
    brickraft("snapshot", "save", "out.db")
    end(server)
    run(ETCDUTL, "snapshot", "restore", "out.db", "--data-dir=old")
    server = start(ETCD, "old")
    client = Client()
    equal(client.Range(**EVERYTHING).count, 0)
    client.Put(key=b"new")
    client.Defragment()
    run(*ETCDCTL, "snapshot", "save", "in.db")
    end(server)
    equal(json.loads(brickraft("--json", "snapshot", "restore", "in.db", "--data-dir=second"))["volumes"], ["kept"])
    assert "1 keys" in brickraft("migrate", "etcd", "--from=old", "--data-dir=third")


def kubernetes() -> None:
    def objects() -> list:
        kinds = ["namespaces", "namespaces/default/configmaps", "secrets", "serviceaccounts", "persistentvolumeclaims"]
        paths = [f"api/v1/{kind}" for kind in kinds] + ["apis/apps/v1/deployments", "apis/rbac.authorization.k8s.io/v1/clusterroles"]
        return [item for path in paths for item in json.loads(run(*manifests.CURL, f"{manifests.API}/{path}"))["items"]]

    expected: list = []
    for program, data in [(ETCD, "old"), (OURS, "new"), (ETCD, "back")]:
        if data == "new":
            brickraft("migrate", "etcd", "--from=old", "--data-dir=new")
        elif data == "back":
            run(ETCDUTL, "snapshot", "restore", "new.db", "--data-dir=back")
        store = start(program, data)
        Client()
        api = manifests.start_api_server()
        if expected:
            equal(objects(), expected)
        else:
            manifests.create_all()
        for n in range(20):
            item = {"metadata": {"name": f"{data}-{n}"}, "data": {"key": "AAAA" * 500 * n}}
            manifests.post("/api/v1/namespaces/default/" + ["configmaps", "secrets"][n % 2], json.dumps(item))
        expected = objects()
        end(api, signal.SIGKILL)
        run(*ETCDCTL, "snapshot", "save", f"{data}.db")
        end(store)
    assert len(expected) > 100


main(globals(), lambda: OURS.symlink_to(BRICKRAFT))
