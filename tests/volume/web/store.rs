//! The page of servers that were started as `etcd`: keys, logins, and what strangers get.

use super::browser::{Browser, DOWN, ENTER, PATIENCE, TAB};
use super::http::{Answer, request};
use crate::lab::{Host, Lab};
use crate::support::{BRICKRAFT, Daemon, output, run, wait_for};
use brickraft_net::hex;
use serde_json::{Value, json};
use std::fs;

const SERVER: &str = "127.0.0.1:2379";
const MARKUP: &str = "<img/src=x><b>bold</b>";

/// Two members on one host; the second has markup for a name.
fn start(host: &Host) -> [Daemon; 2] {
    let etcd = host.dir.join("etcd");
    std::os::unix::fs::symlink(BRICKRAFT, &etcd).expect("name the program etcd");
    let members = [(1, "one"), (2, "<i>two")].map(|(n, name)| {
        let url = format!("http://127.0.0.{n}");
        let flags = format!(
            "--name {name} --listen-client-urls {url}:2379 --advertise-client-urls {url}:2379 --listen-peer-urls {url}:2380 \
             --initial-advertise-peer-urls {url}:2380 --initial-cluster one=http://127.0.0.1:2380,<i>two=http://127.0.0.2:2380 \
             --listen-metrics-urls {url}:2381 --host-whitelist 127.0.0.1 --bcrypt-cost 4 --election-timeout 3000 --data-dir"
        );
        let mut member = host.command([&etcd]);
        member.args(flags.split(' ')).arg(host.dir.join(format!("member{n}")));
        Daemon::spawn(member, &host.dir.join(format!("member{n}.log")))
    });
    wait_for("a leader", PATIENCE, || output(&mut host.command(["etcdctl", "get", "x"])).status.success().then_some(()));
    members
}

fn etcdctl(host: &Host, line: &str) {
    run(host.command(["etcdctl", "--dial-timeout=60s", "--command-timeout=60s"]).args(line.split(' ')));
}

fn put_keys(host: &Host) {
    let mut puts: Vec<String> = (0..60).map(|n| format!("put /jobs/{n:02} waits")).collect();
    puts.extend(["cache", "mail", "queue", "search"].map(|name| format!("put /config/{name} on")));
    puts.extend([
        r#"put /config/database "{\n  \"host\": \"db1\",\n  \"port\": 5432,\n  \"replicas\": [\"db2\", \"db3\"]\n}""#.to_owned(),
        format!("put odd{MARKUP} {MARKUP}"),
        r#"put "odd\xff\x00\u202eé\\" "\x00\xffAB""#.to_owned(),
        format!("put secret {}", "x".repeat(100_000)),
    ]);
    let txn = host.dir.join("txn");
    fs::write(&txn, format!("\n{}\n\n\n", puts.join("\n"))).expect("write the transaction");
    run(host.command(["sh", "-c", "etcdctl --dial-timeout=60s --command-timeout=60s txn < \"$0\""]).arg(txn));
}

fn api(host: &Host, name: &str, ticket: &str, body: &Value) -> Answer {
    let method = if body.is_null() { "GET" } else { "POST" };
    request(host, SERVER, &format!("{method} /ui/api/{name}"), &format!("brickraft-ticket: {ticket}\r\n"), body)
}

fn search(page: &Browser, prefix: &str) {
    page.eval("document.getElementById('prefix').value = ''");
    page.click("#prefix");
    page.press(&[prefix, ENTER]);
}

fn log_in(page: &Browser, name: &str, password: &str) {
    page.sees("#login", &["Log in"]);
    let left = page.eval("document.body.textContent").to_string();
    assert!(!left.contains("/jobs") && !left.contains("two"), "{left}");
    page.press(&[name, TAB, password, ENTER]);
}

#[test]
fn keys_are_shown_as_text_to_those_who_may_read_them() {
    let lab = Lab::of(1);
    let host = &lab.hosts[0];
    let [mut one, mut two] = start(host);
    put_keys(host);
    let page = Browser::open(host, &format!("http://{SERVER}/ui/"));
    page.sees("#verdict h2", &["well"]);
    assert_eq!(page.texts(".server h3"), ["<i>two", "one"]);
    assert!(page.texts("#volumes, #mounts").is_empty(), "there are no bricks");
    keys_are_browsed(&page);
    only_the_page_is_served(host);

    let alarm =
        |action| request(host, SERVER, "POST /v3/maintenance/alarm", "", &json!({ "action": action, "memberID": 1, "alarm": "NOSPACE" }));
    assert_eq!(alarm("ACTIVATE").status, 200);
    page.sees("#state", &["in danger"]);
    assert_eq!(alarm("DEACTIVATE").status, 200);

    for line in ["user add root:r", "user grant-role root root", "user add ada:a", "role add app", "user grant-role ada app"] {
        etcdctl(host, line);
    }
    for right in ["read /config/mail", "read /jobs/10 /jobs/12", "readwrite /jobs/11 /jobs/13", "write secret"] {
        etcdctl(host, &format!("role grant-permission app {right}"));
    }
    etcdctl(host, "auth enable");
    log_in(&page, "ada", "wrong");
    page.sees("#refused", &["Invalid"]);
    page.press(&["a", ENTER]);
    page.sees("#place", &["4 keys"]);
    assert_eq!(page.texts("#list li"), ["/config/mail", "/jobs/10", "/jobs/11", "/jobs/12"]);
    let ticket = page.eval("sessionStorage.ticket").as_str().expect("a ticket").to_owned();
    assert_eq!(api(host, "value", &ticket, &json!({ "key": hex::encode(b"secret") })).status, 403);
    // "secret", which she may write with a token of the store.
    let put = request(host, SERVER, "POST /v3/kv/put", &format!("Authorization: {ticket}\r\n"), &json!({ "key": "c2VjcmV0" }));
    assert_eq!(put.status, 401);

    page.click("#logout");
    log_in(&page, "ada", "a");
    page.sees("#place", &["4 keys"]);
    for void in ["", &ticket] {
        for (name, body) in [("cluster", Value::Null), ("load", Value::Null), ("keys", json!({})), ("value", json!({ "key": "61" }))] {
            let answer = api(host, name, void, &body);
            assert_eq!((answer.status, answer.body), (401, json!({ "error": "Log in first" })), "{name}");
        }
    }
    run(&mut host.command(["sh", "-c", "echo b | etcdctl --dial-timeout=60s --user root:r user passwd ada --interactive=false"]));
    page.sees("#login", &["Log in"]);

    two.kill();
    wait_for("no leader", PATIENCE, || {
        request(host, SERVER, "GET /metrics", "", &Value::Null).text.contains("\netcd_server_has_leader 0").then_some(())
    });
    log_in(&page, "ada", "b");
    page.sees("#list", &["only while the store has a majority"]);
    page.click("nav a[href='#cluster']");
    page.sees("#verdict", &["in danger", "No majority: 1 of 2", "<i>two does not answer"]);
    assert_eq!(page.errors(), [] as [Value; 0]);
    one.kill();
}

fn keys_are_browsed(page: &Browser) {
    page.click("nav a[href='#keys']");
    page.sees("#place", &["Page 1 · 50 keys"]);
    page.click("#list li:nth-child(2) button");
    page.sees("#value", &["/config/database", "\"port\": 5432"]);
    page.picture("keys");
    page.click("#next");
    page.sees("#place", &["Page 2 · 18 keys"]);
    assert_eq!(page.texts("#list li:first-child, #next:disabled"), ["Next", "/jobs/45"]);
    page.click("#list li:last-child button");
    page.sees("#value", &["secret", "100 kB", "the first 65.5 kB"]);
    page.click("#previous");
    page.sees("#list li:last-child", &["/jobs/44"]);

    let binary = r"odd\xff\x00\xe2\x80\xaeé\\";
    search(page, "odd");
    page.sees("#place", &["2 keys"]);
    assert_eq!(page.texts("#list li"), [&format!("odd{MARKUP}"), binary]);
    page.press(&[TAB, TAB, ENTER]);
    page.sees("#value pre", &[MARKUP]);
    page.press(&[DOWN, ENTER]);
    page.sees("#value pre", &["0000  00 ff 41 42", "..AB"]);
    search(page, r"odd\xff");
    page.sees("#place", &["· 1 key"]);
    assert_eq!(page.texts("#list li"), [binary]);
}

fn only_the_page_is_served(host: &Host) {
    let ask = |address, line, headers| request(host, address, line, headers, &Value::Null);
    for line in ["GET /ui/", "GET /ui/api/cluster"] {
        let head = ask(SERVER, line, "").head;
        assert!(head.contains("content-security-policy: default-src 'none'") && !head.contains("access-control"), "{head}");
    }
    for (line, status) in [("GET /ui/../Cargo.toml", 404), ("PUT /ui/api/value", 405), ("POST /ui/api/keys", 400)] {
        assert_eq!(ask(SERVER, line, "").status, status, "{line}");
    }
    for (name, body) in [
        ("keys", json!({ "prefix": "xyz" })),
        ("value", json!({ "key": "" })),
        ("login", json!({ "name": "x".repeat(5000), "password": "" })),
    ] {
        assert_eq!(api(host, name, "", &body).status, 400, "{name}");
    }
    assert_eq!(ask("127.0.0.1:2381", "GET /ui/api/cluster", "").status, 404, "the port of the metrics");
    for line in ["GET /ui/api/cluster", "POST /v3/kv/range"] {
        assert_eq!(ask("127.0.0.2:2379", line, "Content-Type: application/grpc\r\n").status, 421, "not on the list of hosts: {line}");
    }
}
