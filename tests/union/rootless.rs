//! Unions in user namespaces, and as the `mount_program` of podman and buildah.

use crate::support::{BRICKRAFT, command, run};

/// A shell whose mounts and processes end with it.
const ISOLATED: [&str; 6] = ["unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"];

/// Runs `script` among empty directories, and returns its output in one line. `$layers` stacks them as a container tool does.
#[track_caller]
fn shell(namespaces: &[&str], script: &str) -> String {
    let dir = tempfile::tempdir().expect("a directory");
    let start = "mount -t tmpfs none /run; chmod 755 .; mkdir upper work top base m; layers=lowerdir=top:base,upperdir=upper,workdir=work";
    let mut shell = command(ISOLATED);
    shell.args(namespaces).args(["bash", "-euc", &format!("{start}\n{script}")]).env("BRICKRAFT", BRICKRAFT).env("LC_ALL", "C");
    run(shell.current_dir(dir.path())).split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
fn lower_objects_change_in_a_user_namespace() {
    for options in ["$layers", "$layers,redirect_dir=on", "br=upper:top=ro+wh:base,userxattr", "br=upper:top=ro+wh:base"] {
        let script = format!(
            r#"mkdir base/dir base/old base/stays; echo one | tee base/file base/dir/f base/old/f >base/hidden; ln -s file base/link
            touch top/.wh.hidden
            "$BRICKRAFT" union -o {options} m
            numbers=$(stat -c %i m/file m/link m/stays)
            echo two >>m/file; touch -h m/link m/stays; rm -r m/dir; mkdir m/dir; mv m/old m/new
            ls -l m >/dev/null; [ "$numbers" = "$(stat -c %i m/file m/link m/stays)" ]
            umount m; "$BRICKRAFT" union -o {options} m
            find m | sort; cat m/file base/file; getfattr -Rdh m; umount m"#
        );
        assert_eq!(shell(&["--map-root-user"], &script), "m m/dir m/file m/link m/new m/new/f m/stays one two one", "{options}");
    }
}

#[test]
fn overlayfs_reads_what_a_mount_program_wrote() {
    for (namespaces, option) in [(&[][..], ""), (&["--map-root-user"], ",userxattr")] {
        let script = format!(
            r#"mkdir base/dir; touch base/dir/f base/file
            "$BRICKRAFT" -o $layers m; rm -r m/dir m/file; mkdir m/dir; (exec -a umount.fuse.aufs "$BRICKRAFT" "$PWD/m")
            mount -t overlay none -o $layers{option} m; find m"#
        );
        assert_eq!(shell(namespaces, &script), "m m/dir");
    }
}

#[test]
fn layers_can_lie_on_overlayfs() {
    let script = r#"mount -t overlay none -o $layers m; cd m; mkdir upper work top base base/dir m; touch base/file base/dir/f
        "$BRICKRAFT" -o $layers m; mv m/file m/moved; rm -r m/dir; mkdir m/dir; find m | sort; umount m"#;
    assert_eq!(shell(&[], script), "m m/dir m/moved");
}

#[test]
fn ids_are_shifted() {
    let script = r#"touch base/file base/unmapped; chown 1:2 base/file; chown 500 base/unmapped; setfacl -m u:3:r base/file
        "$BRICKRAFT" -o $layers,uidmapping=0:1000:100,gidmapping=:0:2000:1:1:3001:99 m
        setpriv --reuid 1000 --regid 2000 --clear-groups sh -ec 'touch m/new; chmod 600 m/new'
        chown 1007 m/file; setfacl -m g:3004:r m/file
        stat -c %u:%g m/unmapped {m,upper}/{file,new}; getfacl -n {m,upper}/file | grep -o ':[0-9]\+:'; umount m"#;
    assert_eq!(shell(&[], script), "65534:2000 1007:3002 1000:2000 7:2 0:0 :1003: :3004: :3: :4:");
}

#[test]
fn a_volatile_layer_outlives_its_process_but_not_a_restart() {
    let script = r#""$BRICKRAFT" -o $layers,,volatile m; echo kept >m/file
        kill -9 $(getfattr --only-values -n user.brickraft.pid m); umount -l m
        echo another >boot; mount --bind boot /proc/sys/kernel/random/boot_id
        "$BRICKRAFT" -o $layers m 2>&1 | grep -o 'rm -r .*'
        umount /proc/sys/kernel/random/boot_id
        "$BRICKRAFT" -o $layers m; cat m/file; ls work/work/incompat; umount m"#;
    assert_eq!(shell(&[], script), "rm -r work/work/incompat/volatile kept");
}

#[test]
fn a_union_without_a_log_file_survives_a_warning() {
    let script = r#"mount -t tmpfs -o ro none /var/log; mkdir top/dir; setfattr -n trusted.overlay.redirect -v a/b top/dir
        "$BRICKRAFT" -o $layers m; find m; umount m"#;
    assert_eq!(shell(&[], script), "m m/dir");
}

#[test]
#[ignore = "needs soak, buildah, podman, runc, fuse-overlayfs, newuidmap, setcap"]
fn rootless_buildah_builds_the_same_image_as_on_fuse_overlayfs_and_podman_runs_it() {
    let dir = tempfile::tempdir().expect("a directory");
    std::fs::write(dir.path().join("build.sh"), include_str!("rootless/build.sh")).expect("write the script");
    let mut build = command(ISOLATED);
    let seen =
        run(build.args(["bash", "-c", include_str!("rootless/as_user.sh"), "as_user", BRICKRAFT, "build.sh"]).current_dir(dir.path()));
    for line in [
        "./arrived/own f 644 12:34",
        "./symlink l 777 56:78 one",
        "./opaque/new:new",
        "user.added=0x32",
        "security.capability=",
        "links ./changed ./link ./one ./two",
        "data/.wh.gone",
        "committed changed 12:34 21",
        "committed new 5:6 0",
    ] {
        assert!(seen.contains(line), "{line}:\n{seen}");
    }
}
