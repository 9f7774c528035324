//! Starts a system on the rack, with its default settings, and mounts its volume.

use super::hosts::{CLIENTS, DIR, Rack, WITNESS, address, on, sh, stop};
use super::scenes::Workload;
use crate::fs::system::System;
use crate::fs::volume::until;
use anyhow::Result;
use std::fs;
use std::path::Path;
use std::time::Duration;

/// Lets start-up and failover end before anything is timed.
const SETTLE: Duration = Duration::from_secs(6);

/// Repeats a command until the servers are ready for it.
pub(super) fn eventually(script: &str) -> Result<()> {
    until("a setup command succeeds", || sh(script))
}

/// With the commands that brickraft and GlusterFS have in common.
fn create_volume(rack: &Rack, command: &str, mut peers: impl Iterator<Item = usize>) -> Result<()> {
    peers.try_for_each(|host| eventually(&format!("{command} peer probe {}", address(host))))?;
    let bricks: Vec<String> = rack.bricks.iter().map(|(host, dir)| format!("{}:{dir}", address(*host))).collect();
    eventually(&format!("{command} volume create v replica {} {} force", rack.setup.copies, bricks.join(" ")))?;
    sh(&format!("{command} volume start v"))
}

pub(super) fn start_server(host: usize) -> Result<()> {
    let (on, address) = (on(host), address(host));
    sh(&format!(
        "{on} /run/bin-brickraft server --name h{host} --data-dir {DIR}/server{host} --listen-brick-addr {address}:24007 \
         --listen-client-urls http://{address}:2379 --advertise-client-urls http://{address}:2379 \
         --listen-peer-urls http://{address}:2380 --initial-advertise-peer-urls http://{address}:2380 >{DIR}/server{host}.log 2>&1 &"
    ))
}

/// The prefix of a command for the server on this host.
pub(super) fn brickraft_command(host: usize) -> String {
    format!("{} /run/bin-brickraft --mode script --server {}", on(host), address(host))
}

/// Each of these returns the command that mounts the volume on a directory.
fn brickraft(rack: &Rack, program: &Path) -> Result<String> {
    std::os::unix::fs::symlink(program, "/run/bin-brickraft")?;
    let hosts = (1..=rack.setup.servers).chain([WITNESS]);
    hosts.clone().try_for_each(start_server)?;
    let command = brickraft_command(1);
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

/// One monitor, one metadata server, and a BlueStore OSD on each disk.
fn ceph(rack: &Rack) -> Result<String> {
    let (witness, monitor, copies, osds) = (on(WITNESS), address(WITNESS), rack.setup.copies, rack.bricks.len());
    let (network, medium) = (address(0), if rack.setup.spinning_disks > 0 { "hdd" } else { "ssd" });
    sh(&format!(
        "mount -t tmpfs none /etc/ceph; mount -t tmpfs none /var/lib/ceph; cd /var/lib/ceph; mkdir -p /run/ceph mon/ceph-a mds/ceph-a osd
         id=$(cat /proc/sys/kernel/random/uuid)
         printf '%s\\n' '[global]' fsid=$id mon_host={monitor} public_network={network}/24 \
           auth_cluster_required=none auth_service_required=none auth_client_required=none osd_pool_default_size={copies} \
           bluestore_block_size=6G osd_memory_target=1G bluestore_debug_enforce_settings={medium} \
           'log_file={DIR}/$name.log' mon_cluster_log_file={DIR}/cluster.log >/etc/ceph/ceph.conf
         monmaptool --create --addv a '[v2:{monitor}:3300,v1:{monitor}:6789]' --fsid $id monmap
         {witness} ceph-mon --mkfs -i a --monmap monmap; {witness} ceph-mon -i a; {witness} ceph-mds -i a"
    ))?;
    let start_osd = |(host, dir): &(usize, String)| {
        let on = on(*host);
        format!(
            "(id=$(cat /proc/sys/kernel/random/uuid); n=$({witness} ceph osd new $id); ln -s {dir} /var/lib/ceph/osd/ceph-$n
              {on} ceph-osd -i $n --mkfs --osd-uuid $id; {on} ceph-osd -i $n --crush-location 'root=default host=h{host}') &
             started=\"$started $!\"; "
        )
    };
    sh(&(rack.bricks.iter().map(start_osd).collect::<String>() + "for pid in $started; do wait $pid; done"))?;
    eventually(&format!("{witness} ceph osd stat | grep ' {osds} up'"))?;
    sh(&format!("{witness} sh -ec 'ceph osd pool create data 64; ceph osd pool create meta 16; ceph fs new v meta data'"))?;
    Ok("ceph-fuse".into())
}

/// A command that succeeds when the mount on `dir` can use all disks.
fn readiness_check(rack: &Rack, system: System, dir: &str) -> String {
    let disks = rack.bricks.len();
    match system {
        System::Gluster => format!("[ $(cat {dir}/.meta/graphs/active/v-client-*/private | grep -c '^connected *= *1') = {disks} ]"),
        // Each disk has a little under 8 GiB.
        System::Moose => format!("[ $(df -BG --output=size {dir} | tr -dc 0-9) -gt {} ]", 8 * (disks - 1)),
        // A listing waits for each placement group.
        System::Ceph => format!("{} sh -ec 'rados -p data ls; rados -p meta ls'", on(WITNESS)),
        _ => format!("{} /run/bin-brickraft --server {} status", on(1), address(1)),
    }
}

/// The directories of the mounts, which alternate between the client hosts.
pub(super) fn start(rack: &Rack, system: System, program: &Path) -> Result<Vec<String>> {
    let mount = match system {
        System::Gluster => gluster(rack),
        System::Moose => moose(rack),
        System::Ceph => ceph(rack),
        _ => brickraft(rack, program),
    }?;
    let dirs = Vec::from_iter((0..rack.setup.mounts).map(|number| format!("/run/mount{number}")));
    for (host, dir) in CLIENTS.into_iter().cycle().zip(&dirs) {
        eventually(&format!("mkdir -p {dir}; mountpoint {dir} || {} {mount} {dir}; mountpoint {dir}; ls {dir}", on(host)))?;
    }
    if system == System::Moose {
        sh(&format!("{} mfssetgoal {} {}", on(CLIENTS[0]), rack.setup.copies, dirs[0]))?;
    }
    eventually(&format!("echo ready | dd of={}/ready conv=fsync", dirs[0]))?;
    if rack.setup.workload == Workload::Apps {
        dirs.iter().try_for_each(|dir| eventually(&readiness_check(rack, system, dir)))?;
        return Ok(dirs);
    }
    if rack.setup.one_down {
        std::thread::sleep(SETTLE);
        stop(rack.setup.servers)?;
    }
    std::thread::sleep(SETTLE);
    Ok(dirs)
}
