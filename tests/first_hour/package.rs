//! The Debian package: what an administrator finds after installing it, what runs, and what is left after removing it.

use crate::debian::{Debian, PACKAGE, PATIENCE};
use crate::support::{command, output, text, wait_for};
use std::collections::BTreeSet;

/// Units, pages, helpers and the configuration file are where others look for them.
fn is_complete(debian: &Debian) {
    // It says what it finds wrong, and then often ends well all the same. It looks for the pages too.
    assert_eq!(debian.run("systemd-analyze verify brickraft.service brickraft-mount@srv-films.service"), "");
    for page in ["brickraft", "brickraft-volume-create", "mount.brickraft", "mount.aufs", "brickraft.toml"] {
        assert!(debian.run(&format!("man {page}")).contains("SYNOPSIS"), "{page}");
    }
    assert!(debian.run("cat /var/lib/dpkg/info/brickraft.md5sums").contains("  usr/bin/brickraft\n"));
    assert_eq!(debian.run("dpkg --verify brickraft"), "");
    // As needrestart reads its configuration: 0 for a unit that it leaves alone.
    let needrestart = r#"do "/etc/needrestart/conf.d/brickraft.conf"; for $unit (@ARGV) { $unit =~ $_ and print "$unit $nrconf{override_rc}{$_}" for keys %{$nrconf{override_rc}} }"#;
    let exempt = debian.run(&format!("perl -e '{needrestart}' brickraft.service brickraft-mount@srv.service"));
    assert_eq!(exempt, "brickraft-mount@srv.service 0");
    assert!(debian.run("brickraft config check").contains(", sets "));
    assert!(debian.run("bash -c '. /usr/share/bash-completion/completions/brickraft && complete -p brickraft'").contains("brickraft"));
    for (line, said) in [
        ("mount -t brickraft no-volume /mnt", "no-volume: not HOST:VOLUME"),
        ("mount -t fuse.brickraft no-volume /mnt", "no-volume: not HOST:VOLUME"),
        ("mount -t aufs -o br=/srv=odd none /mnt", "odd"),
        ("mount -t fuse.aufs -o br=/srv=odd none /mnt", "odd"),
        ("mount -t brickraft.union -o br=/srv=odd none /mnt", "odd"),
    ] {
        let (well, told) = debian.shell(line);
        assert!(!well && told.contains(said) && !told.contains("unknown filesystem"), "{line}: {told}");
    }
}

#[test]
fn a_package_is_complete_and_leaves_nothing_but_data() {
    let debian = Debian::unpack("debian");
    let before = debian.names();
    debian.install();
    is_complete(&debian);

    // What a server, its administrator and a mount leave there.
    let data = ["/var/lib/brickraft", "/var/lib/brickraft/member", "/etc/brickraft", "/etc/brickraft/own-key.pem"];
    debian.run("mkdir /var/lib/brickraft /var/log/brickraft; touch /var/lib/brickraft/member /etc/brickraft/own-key.pem");
    debian.run("echo SOURCE=h:v > /etc/brickraft/srv-films.mount; touch /var/log/brickraft/srv-films.log");
    debian.run("systemctl enable brickraft.service brickraft-mount@srv-films.service");
    debian.run("echo 'name = \"own\"' >> /etc/brickraft/brickraft.toml");

    debian.run("dpkg --remove brickraft");
    let names = debian.names();
    let left: BTreeSet<&str> = names.difference(&before).map(String::as_str).filter(|n| !data.contains(n)).collect();
    let configuration = ["/etc/brickraft/brickraft.toml", "/etc/brickraft/srv-films.mount", "/etc/logrotate.d/brickraft"];
    let logs = ["/var/log/brickraft", "/var/log/brickraft/srv-films.log"];
    let needrestart = ["/etc/needrestart", "/etc/needrestart/conf.d", "/etc/needrestart/conf.d/brickraft.conf"];
    assert_eq!(left, configuration.into_iter().chain(logs).chain(needrestart).collect());
    assert!(debian.run("cat /etc/brickraft/brickraft.toml").contains("own"), "what was configured is gone");

    debian.run("dpkg --purge brickraft");
    let after = debian.names();
    assert_eq!(after.difference(&before).map(String::as_str).collect::<BTreeSet<_>>(), BTreeSet::from(data));
    assert_eq!(before.difference(&after).count(), 0, "something else was removed");
}

#[test]
fn lintian_finds_no_error() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let package = dir.path().join("brickraft.deb");
    std::fs::write(&package, &*PACKAGE).expect("write the package");
    // Only the tests' package is uncompressed.
    let uncompressed = "uses-no-compression-for-control-tarball,uses-no-compression-for-data-tarball";
    let said = output(command(["lintian", "--allow-root", "--fail-on", "error", "--suppress-tags", uncompressed]).arg(package));
    let (findings, complaints) = (text(&said.stdout), text(&said.stderr));
    assert!(said.status.success() && !findings.contains("systemctl") && !findings.contains("md5sums"), "{findings}{complaints}");
}

#[track_caller]
fn wait_for_file(debian: &Debian, dir: &str) {
    wait_for(&format!("the volume on {dir}"), PATIENCE, || debian.shell(&format!("grep kept {dir}/file")).0.then_some(()));
}

fn an_upgrade_hands_the_mount_over(debian: &Debian) {
    let pid = debian.run("systemctl show --property MainPID --value brickraft-mount@srv-films");
    debian.install();
    // The old program's name would end in "(deleted)".
    assert_eq!(debian.run(&format!("readlink /proc/{}/exe && cat /srv/films/file", pid.trim())), "/usr/bin/brickraft\nkept\n");
}

/// An application that keeps the mount busy, and writes by path while the unit restarts and stops.
fn never_leaves_a_writable_directory(debian: &Debian) {
    let application = "cd /srv/films; while :; do echo x > /srv/films/late; sleep 0.01; done 2> /dev/null";
    debian.run(&format!("systemd-run --unit application sh -c '{application}'; until test -e /srv/films/late; do sleep 0.1; done"));
    debian.run("systemctl restart brickraft-mount@srv-films && grep kept /srv/films/file");
    debian.run("systemctl stop brickraft-mount@srv-films");
    assert!(!debian.run("journalctl -u brickraft-mount@srv-films").contains("timed out"), "systemd had to kill the mount");
    assert!(!debian.shell("touch /srv/films/bare").0);
    assert_eq!(debian.run("systemctl stop application; ls -A /srv/films"), "");
    debian.run("systemctl start brickraft-mount@srv-films");
}

/// umount(8) and the next mount wait for a process that has not finished, although nothing of it resists the freezer.
fn umount_waits(debian: &Debian) {
    debian.run("mkdir /srv/rw /srv/union /srv/hand");
    for (mount, dir) in [("mount -t aufs -o br=/srv/rw,volatile none", "/srv/union"), ("mount -t brickraft 127.0.0.1:/v/", "/srv/hand")] {
        // Without -c, umount(8) begins with stat(2), which a stopped process does not answer.
        for waiter in [format!("umount -c {dir}"), format!("{{ umount -ic {dir} && {mount} {dir}; }}")] {
            debian.run(&format!("{mount} {dir} && echo written > {dir}/new"));
            assert!(debian.can_be_frozen(), "with {dir}");
            let pid = debian.run(&format!("grep -lsz '^{dir}$' /proc/[0-9]*/cmdline | cut -d/ -f3"));
            let pid = pid.trim();
            let gone = format!("while grep -q ' {dir} ' /proc/mounts; do sleep 0.1; done");
            debian.run(&format!("kill -STOP {pid}; {waiter} & {gone}; sleep 0.5; kill -0 $! && kill -CONT {pid} && wait $!"));
        }
        let trace = debian.run(&format!("grep written {dir}/new && LIBMOUNT_DEBUG=cxt umount {dir} && ! grep {dir} /run/mount/utab"));
        assert!(trace.contains("argv[0] = \"/sbin/umount.fuse."), "umount(8) did not call the helper: {trace}");
    }
}

/// The server is one of two members, and the other never comes.
fn needs_no_majority(debian: &mut Debian) {
    let lonely = "data-dir = \"/var/lib/lonely\"\nname = \"a\"\ninitial-advertise-peer-urls = \"http://127.0.0.1:2380\"\n\
                  initial-cluster = \"a=http://127.0.0.1:2380,b=http://127.0.0.1:2390\"";
    debian.run(&format!("cd /etc/brickraft; cp brickraft.toml good.toml; echo '{lonely}' > brickraft.toml"));
    let options = "_netdev,bg,nofail,x-systemd.before=remote-fs.target";
    debian.run(&format!("echo '127.0.0.1:24008,127.0.0.1:v /srv/hand brickraft {options} 0 0' >> /etc/fstab"));
    debian.reboot();
    let before = debian.run("systemctl show --property After remote-fs.target");
    assert!(before.contains("brickraft-mount@srv-films.service") && before.contains("srv-hand.mount"), "{before}");
    debian.install();
    debian.run("systemctl is-active brickraft && systemctl stop brickraft");

    let (mounted, why) = debian.shell("mount -t brickraft 127.0.0.1:24008,127.0.0.1:v /mnt");
    let reasons = ["127.0.0.1:24008: Connection refused", "127.0.0.1:24007: Connection refused"];
    assert!(!mounted && reasons.iter().all(|reason| why.contains(reason)) && !why.contains("--server"), "{why}");
    // A second attempt, beside that of the boot.
    assert!(debian.run("mount /srv/hand").contains("retrying in the background"));
    let processes = "grep -lsz '^/srv/hand$' /proc/[0-9]*/cmdline | wc -l";
    assert_eq!(debian.run(processes), "2\n");

    debian.run("cd /etc/brickraft; mv good.toml brickraft.toml; systemctl start brickraft");
    wait_for_file(debian, "/srv/films");
    wait_for_file(debian, "/srv/hand");
    debian.run(&format!("until test $({processes}) = 1; do sleep 0.1; done"));

    // As at a shutdown while the servers are down.
    debian.run("systemctl stop brickraft && systemctl stop srv-hand.mount brickraft-mount@srv-films");
    debian.run("! grep -e /srv/hand -e /srv/films /proc/mounts && ! journalctl -u srv-hand.mount -u 'brickraft*' | grep 'timed out. [TK]'");
    debian.run("systemctl start brickraft brickraft-mount@srv-films");
}

#[test]
fn its_units_run_a_server_and_a_mount() {
    let mut debian = Debian::unpack("debian");
    debian.install();
    debian.boot();
    assert!(!debian.shell("systemctl is-active brickraft").0, "nobody asked for a server");
    debian.run("systemctl enable --now brickraft");
    debian.run("brickraft volume create v replica 2 127.0.0.1:/srv/b1 127.0.0.1:/srv/b2 force && brickraft volume start v");
    debian.run("echo SOURCE=127.0.0.1:v > /etc/brickraft/srv-films.mount && systemctl enable --now brickraft-mount@srv-films");
    debian.run("echo kept > /srv/films/file && sync /srv/films/file");
    an_upgrade_hands_the_mount_over(&debian);
    // The mount's process dies, and the mount comes back.
    debian.run("kill -9 $(systemctl show --property MainPID --value brickraft-mount@srv-films)");
    wait_for_file(&debian, "/srv/films");
    never_leaves_a_writable_directory(&debian);
    umount_waits(&debian);
    needs_no_majority(&mut debian);

    debian.run("dpkg --remove brickraft");
    assert!(!debian.shell("systemctl is-active brickraft").0 && !debian.shell("grep /srv/films /proc/mounts").0);
    assert!(!debian.shell("ls -l /proc/*/exe | grep brickraft").0, "something of it runs on");
    assert_eq!(debian.run("rmdir /srv/films && cat /srv/b1/file"), "kept\n");
}
