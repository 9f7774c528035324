//! A mount by an ordinary user. fusermount makes it, and fuser negotiates its connection.

use crate::support::dev::Dev;
use crate::support::{BRICKRAFT, run};

/// `$1` is the program, and `$2` a directory. The device and the configuration are private to the script's mount namespace.
const SCRIPT: &str = r#"
    chmod 755 "$2"; mkdir "$2/own"; mount -t tmpfs own "$2/own"; cd "$2/own"
    mknod -m 666 fuse c 10 229; mount --bind fuse /dev/fuse
    echo user_allow_other > fuse.conf; mount --bind fuse.conf /etc/fuse.conf
    cp "$1" brickraft; install -d -o 65534 mnt; head -c 3M /dev/urandom > data
    user() { setpriv --reuid=65534 --regid=65534 --clear-groups "$@"; }
    user ./brickraft mount 127.0.0.1:dev mnt > log 2>&1 < /dev/null || { cat log >&2; exit 1; }
    trap 'user fusermount3 -u mnt' EXIT
    grep -q "$PWD/mnt fuse.brickraft .*user_id=65534" /proc/mounts
    install -m 600 data mnt/file
    if user cat mnt/file > /dev/null; then exit 1; fi
    setfacl -m u:65534:r mnt/file
    user cmp data mnt/file
"#;

#[test]
fn an_ordinary_users_mount_enforces_acls() {
    let dev = Dev::start();
    run(dev.command(["unshare", "--mount", "sh", "-ec", SCRIPT, "sh", BRICKRAFT]).arg(dev.dir.path()));
    assert_eq!(std::fs::metadata(dev.mnt().join("file")).unwrap().len(), 3 << 20);
}
