//! Starts a system on the rack, with its default settings, and mounts its volume.

use super::hosts::{CLIENTS, DIR, Rack, WITNESS, address, on, sh, stop};
use crate::fs::system::System;
use crate::fs::volume::until;
use anyhow::Result;
use std::fs;
use std::path::Path;
use std::time::Duration;

/// Lets start-up and failover end before anything is timed.
const SETTLE: Duration = Duration::from_secs(6);

/// Repeats a command until the servers are ready for it.
fn eventually(script: &str) -> Result<()> {
    until("a setup command succeeds", || sh(script))
}

/// With the commands that brickraft and GlusterFS have in common.
fn create_volume(rack: &Rack, command: &str, mut peers: impl Iterator<Item = usize>) -> Result<()> {
    peers.try_for_each(|host| eventually(&format!("{command} peer probe {}", address(host))))?;
    let bricks: Vec<String> = rack.bricks.iter().map(|(host, dir)| format!("{}:{dir}", address(*host))).collect();
    eventually(&format!("{command} volume create v replica {} {} force", rack.setup.copies, bricks.join(" ")))?;
    sh(&format!("{command} volume start v"))
}

/// Each of these returns the command that mounts the volume on a directory.
fn brickraft(rack: &Rack, program: &Path) -> Result<String> {
    std::os::unix::fs::symlink(program, "/run/bin-brickraft")?;
    let hosts = (1..=rack.setup.servers).chain([WITNESS]);
    for host in hosts.clone() {
        let (on, address) = (on(host), address(host));
        sh(&format!(
            "{on} /run/bin-brickraft server --name h{host} --data-dir {DIR}/server{host} --listen-brick-addr {address}:24007 \
             --listen-client-urls http://{address}:2379 --advertise-client-urls http://{address}:2379 \
             --listen-peer-urls http://{address}:2380 --initial-advertise-peer-urls http://{address}:2380 >{DIR}/server{host}.log 2>&1 &"
        ))?;
    }
    let command = format!("{} /run/bin-brickraft --mode script --server {}", on(1), address(1));
    create_volume(rack, &command, hosts.skip(1))?;
    let mount = format!("/run/bin-brickraft mount {}:v", address(1));
    if !rack.setup.tls {
        return Ok(mount);
    }
    sh(&format!(
        "{command} cluster secure; {command} volume set v client.ssl on; {command} credential create app --output /run/credential"
    ))?;
    Ok(format!("{mount} -o credential=/run/credential"))
}

fn gluster(rack: &Rack) -> Result<String> {
    for host in 1..=rack.setup.servers {
        let (on, dir) = (on(host), format!("{DIR}/gluster{host}"));
        sh(&format!(
            "mkdir -p {dir}/lib {dir}/log {dir}/run/gluster {dir}/run/rack; cd {dir}
             {on} unshare --mount sh -ec 'mount --bind lib /var/lib/glusterd; mount --bind log /var/log/glusterfs
               mount --rbind {DIR} run/rack; mount --rbind run /run; glusterd -p {dir}/pid'"
        ))?;
    }
    create_volume(rack, &format!("nsenter -t $(cat {DIR}/gluster1/pid) -n -m gluster --mode=script"), 2..=rack.setup.servers)?;
    Ok(format!("glusterfs -s {} --volfile-id v -l {DIR}/mounts.log", address(1)))
}

fn moose(rack: &Rack) -> Result<String> {
    let serve = |host: usize, program: &str, settings: &str| {
        let dir = format!("{DIR}/moose{host}");
        fs::write(format!("{dir}.cfg"), format!("WORKING_USER=root\nWORKING_GROUP=root\nDATA_PATH={dir}\n{settings}\n"))?;
        sh(&format!("mkdir {dir}; printf 'MFSM NEW' >{dir}/metadata.mfs; {} {program} -c {dir}.cfg start", on(host)))
    };
    fs::write("/run/exports", "* / rw,alldirs,admin,maproot=0:0\n")?;
    serve(WITNESS, "mfsmaster", "EXPORTS_FILENAME=/run/exports")?;
    for host in 1..=rack.setup.servers {
        let disks: String = rack.bricks.iter().filter(|(of, _)| *of == host).flat_map(|(_, dir)| [dir, "\n"]).collect();
        fs::write(format!("/run/disks{host}"), disks)?;
        serve(host, "mfschunkserver", &format!("HDD_CONF_FILENAME=/run/disks{host}\nMASTER_HOST={}", address(WITNESS)))?;
    }
    Ok(format!("mfsmount -H {}", address(WITNESS)))
}

/// The directories of the mount that writes and of the one that reads.
pub(super) fn start(rack: &Rack, system: System, program: &Path) -> Result<[String; 2]> {
    let mount = match system {
        System::Gluster => gluster(rack),
        System::Moose => moose(rack),
        _ => brickraft(rack, program),
    }?;
    let dirs = [0, rack.setup.mounts - 1].map(|number| format!("/run/mount{number}"));
    for (host, dir) in CLIENTS.into_iter().zip(&dirs).take(rack.setup.mounts) {
        eventually(&format!("mkdir -p {dir}; mountpoint {dir} || {} {mount} {dir}; mountpoint {dir}; ls {dir}", on(host)))?;
    }
    if system == System::Moose {
        sh(&format!("{} mfssetgoal {} {}", on(CLIENTS[0]), rack.setup.copies, dirs[0]))?;
    }
    eventually(&format!("echo ready | dd of={}/ready conv=fsync", dirs[0]))?;
    if rack.setup.one_down {
        std::thread::sleep(SETTLE);
        stop(rack.setup.servers)?;
    }
    std::thread::sleep(SETTLE);
    Ok(dirs)
}
