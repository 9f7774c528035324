//! The configuration file of a server, as people write it and save it.

use crate::support::{BRICKRAFT, Daemon, Netns, command, output, run, text};
use std::fs;
use std::path::Path;
use std::time::Duration;

/// `config check` refuses the file, and says all of `expected`.
#[track_caller]
fn refused(path: &Path, content: &str, expected: &[&str]) {
    fs::write(path, content).expect("write");
    let answer = output(command([BRICKRAFT, "config", "check"]).arg(path));
    let said = text(&answer.stderr);
    assert!(!answer.status.success(), "{content}: {}", text(&answer.stdout));
    assert!(expected.iter().all(|e| said.contains(e)), "{content}: {said}");
}

#[test]
fn a_wrong_line_is_named() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let path = dir.path().join("b.toml");
    for (content, expected) in [
        ("# mine\n\nheartbeat-intervall = 100\n", &["b.toml:3: heartbeat-intervall", "did you mean `heartbeat-interval`?"][..]),
        ("ETCD_DATA_DIR = '/x'\n", &["b.toml:1: ", "did you mean `data-dir`?"]),
        ("name = 'a'\nheartbeat-interval = 20s\n", &["b.toml:2: heartbeat-interval: \"20s\"", "from 1 to 10000 (milliseconds"]),
        ("election-timeout = 300\nname = 'a'", &["b.toml:1: ", "5 times"]),
        ("log-level = 'inof'", &["b.toml:1: log-level", "debug or info", "did you mean `info`?"]),
        ("strict-reconfig-check = maybe", &["b.toml:1: ", "true or false"]),
        ("name = 'a'\nlisten-client-urls = '0.0.0.0:2379'", &["b.toml:2: ", "URL scheme must be http"]),
        ("cert-file = '/no/such/file'", &["b.toml:1: ", "/no/such/file"]),
        ("name = 'a'\n[server]\n", &["b.toml:2: ", "no sections"]),
        ("name: a\n", &["b.toml:1: ", "KEY = VALUE"]),
        ("max-txn-ops = 0\nbcrypt-cost = 99\n", &["b.toml:1: ", "b.toml:2: ", "from 4 to 31"]),
        ("name = 'a'\nname = 'b'\n", &["b.toml:2: ", "duplicate key"]),
    ] {
        refused(&path, content, expected);
    }
    refused(&path, "na\0m\0e\0", &["b.toml", "UTF-16"]);
    // Should one of them start all the same, it is alone there, and not for long.
    let net = Netns::new();
    for (file, expected) in [(path.as_path(), "UTF-16"), (Path::new("/no/such.toml"), "/no/such.toml")] {
        let mut server = net.command(["timeout", "20", BRICKRAFT, "server", "--data-dir"]);
        let answer = output(server.arg(dir.path().join("data")).arg("--config-file").arg(file));
        assert!(!answer.status.success() && text(&answer.stderr).contains(expected), "{answer:?}");
    }
}

#[test]
fn a_server_runs_by_its_file_below_variables_and_flags() {
    let (net, dir) = (Netns::new(), tempfile::tempdir().expect("temporary directory"));
    let path = dir.path().join("brickraft.toml");
    let (data, log) = (dir.path().join("data"), dir.path().join("server.log"));
    // Windows' ends of lines and mark, values without quotes, units, other ways to write true.
    let content = format!(
        "\u{feff}# mine\r\nname = from-file\r\ndata-dir = \"{}\"\r\nlog-outputs = [\"{}\", \"stderr\"]\r\nenable-log-rotation = True\r\n\
         quota-backend-bytes = 2GB\r\nheartbeat-interval = \"50ms\"\r\nelection-timeout = \"1000\"\r\nlog-level = WARN # less\r\n\
         listen-client-urls = 'http://127.0.0.1:3379'\r\n",
        data.display(),
        log.display()
    );
    let wide: Vec<u8> = content.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [wide, content.clone().into_bytes()] {
        fs::write(&path, bytes).expect("write");
        assert!(run(command([BRICKRAFT, "config", "check"]).arg(&path)).contains("sets 9 options"), "{content}");
    }
    let mut server = net.command([BRICKRAFT, "server", "--log-level=info", "--config-file"]);
    server.arg(&path).env("ETCD_NAME", "from-variable");
    let mut server = Daemon::spawn(server, &dir.path().join("said"));
    let ready = server.wait_line("ready: ", Duration::from_secs(60));
    assert!(ready.contains("http://127.0.0.1:3379"), "{ready}");
    assert!(server.stop(Duration::from_secs(30)));
    let logged = fs::read_to_string(&log).expect("the log file");
    assert!(logged.contains("name=from-variable") && data.is_dir(), "{logged}");
}

#[test]
fn the_yaml_of_etcd_is_checked_too() {
    let dir = tempfile::tempdir().expect("temporary directory");
    for name in ["etcd.yml", "etcd.conf"] {
        let path = dir.path().join(name);
        fs::write(&path, "name: a\nname: 01\nquota-backend-bytes: 8.589934592e+09\nunheard-of: 1\n").expect("write");
        let said = run(command([BRICKRAFT, "config", "check"]).arg(&path));
        assert!(said.contains("sets 2 options") && said.contains("unheard-of"), "{said}");
        refused(&path, "name: a\nelection-timeout: 300\n", &[&format!("{name}:2: "), "5 times"]);
        refused(&path, "client-transport-security:\n  cert-file: /no/such/file\n", &[&format!("{name}:2: "), "/no/such/file"]);
    }
    refused(&dir.path().join("etcd.yml"), "name: [a\n", &["etcd.yml: not valid YAML", "line 1"]);
}
