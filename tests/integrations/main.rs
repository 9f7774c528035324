//! Other software with ours: Kubernetes, NFS-Ganesha, Samba, and the data of etcd and GlusterFS. The scenarios are in the Python files
//! beside this one, so the CSI driver is tested with another gRPC implementation than its own. `library` has applications.

mod concurrent;
mod damage;
mod kernels;
mod library;
mod life;
#[path = "../support/mod.rs"]
mod support;

use std::path::{Path, PathBuf};
use support::{BRICKRAFT, command, output, run, text};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
/// The shell is the namespaces' init: all processes and mounts end with it.
const NAMESPACES: [&str; 13] = [
    "timeout",
    "--signal=KILL",
    "900",
    "unshare",
    "--net",
    "--uts",
    "--pid",
    "--mount-proc",
    "--kill-child",
    "sh",
    "-c",
    "\"$@\"; exit",
    "sh",
];

/// Runs a function of a Python module in namespaces of its own.
fn scenario(module: &str, function: &str) {
    python(&NAMESPACES, Path::new(BRICKRAFT), module, &[function]);
}

/// Runs a Python module under `wrapper`, to test `program`.
fn python(wrapper: &[&str], program: &Path, module: &str, arguments: &[&str]) {
    let python = Path::new(ROOT).join("target/suites/python/bin/python");
    assert!(python.exists(), "{} is missing: run `cargo xtask setup`", python.display());
    let dir = tempfile::Builder::new().prefix("brickraft-").tempdir().expect("temporary directory");
    let script = format!("{ROOT}/tests/integrations/{module}.py");
    let said = output(command(wrapper).arg(python).args(["-B", &script]).args(arguments).env("BRICKRAFT", program).current_dir(&dir));
    // The exception before the logs: the summary of a run keeps only the start of this message.
    assert!(said.status.success(), "{module} {arguments:?} failed ({}): {}\n{}", said.status, text(&said.stderr), text(&said.stdout));
}

/// The program as the image has it. It is built unless `BRICKRAFT_STATIC_BINARY` names one.
fn static_program() -> PathBuf {
    let program = std::env::var_os("BRICKRAFT_STATIC_BINARY").unwrap_or_else(|| {
        run(command([&format!("{ROOT}/packaging/kubernetes/build-image"), "unused"]).env("BUILDER", "true"));
        "target/dist/brickraft".into()
    });
    Path::new(ROOT).join(program)
}

#[test]
#[ignore = "needs soak, helm, kubectl, kubelet, kube-apiserver, containerd, buildah, dnsmasq, /usr/lib/cni/bridge, /sys/fs/cgroup/pids/tasks"]
fn helm_installs_and_upgrades_servers_and_driver_under_running_pods() {
    python(&[&format!("{ROOT}/tests/integrations/node.sh")], &static_program(), "helm", &[]);
}

#[test]
#[ignore = "needs soak"]
fn the_static_program_loads_no_name_service_module() {
    python(&NAMESPACES, &static_program(), "names", &["modules"]);
}

#[test]
fn mounts_resolve_names_with_the_configuration_of_a_pod() {
    scenario("names", "resolver_root");
}

#[test]
fn csi_calls_are_idempotent_when_the_driver_is_killed_at_each_step() {
    scenario("csi", "life_cycle");
}

#[test]
fn csi_deletion_continues_after_kills_between_the_steps_of_an_rmdir() {
    scenario("csi", "deletion");
}

#[test]
fn csi_mounts_survive_upgrades_crashes_and_outages() {
    scenario("csi", "survival");
}

#[test]
fn csi_nested_mounts_survive_an_outage() {
    scenario("csi_pods", "nested_mounts");
}

#[test]
fn csi_credentials_rotate_under_running_pods() {
    scenario("csi_pods", "rotation");
}

#[test]
fn csi_a_read_write_once_claim_has_one_writer() {
    scenario("csi_pods", "single_writer");
}

#[test]
fn csi_a_hung_server_or_mount_holds_up_nothing_else() {
    scenario("csi_pods", "hangs");
}

#[test]
fn csi_claims_can_be_idmapped() {
    scenario("csi_pods", "user_namespace");
}

#[test]
fn csi_directories_of_the_host_may_be_links() {
    scenario("csi_pods", "linked_directories");
}

#[test]
fn csi_requests_get_the_codes_of_the_specification() {
    scenario("csi", "codes");
}

#[test]
fn csi_credentials_come_from_secrets() {
    scenario("csi", "credentials");
}

#[test]
fn csi_snapshots_outlive_their_claims_and_clones_belong_to_their_own_tenants() {
    scenario("csi_snapshots", "life_cycle");
}

#[test]
fn csi_an_interrupted_clone_is_finished_or_leaves_nothing() {
    scenario("csi_snapshots", "interruptions");
}

#[test]
fn csi_snapshot_requests_get_the_codes_of_the_specification() {
    scenario("csi_snapshots", "codes");
}

#[test]
#[ignore = "needs kube-apiserver"]
fn csi_manifests_are_accepted_by_kube_apiserver() {
    scenario("manifests", "accepted");
}

#[test]
fn nfs_file_handles_stay_valid_on_another_gateway() {
    scenario("gateways", "nfs");
}

#[test]
fn smb_files_streams_and_attributes_are_on_another_gateway() {
    scenario("gateways", "smb");
}

#[test]
fn file_handles_are_valid_on_a_subdirectory_mount() {
    scenario("gateways", "handles");
}

#[test]
fn a_replicated_gluster_volume_with_a_stale_brick_moves_in_and_back() {
    scenario("migrate_gluster", "replicated");
}

#[test]
fn a_sharded_gluster_volume_with_arbiters_moves_in_and_back_through_power_cuts() {
    scenario("migrate_gluster", "distributed");
}

#[test]
fn gluster_bricks_are_rebalanced_after_the_commit() {
    scenario("migrate_gluster", "growth");
}

#[test]
fn gluster_split_brains_keep_both_versions() {
    scenario("migrate_gluster", "split_brain");
}

#[test]
fn gluster_quotas_hold_after_the_migration_and_after_its_undo() {
    scenario("migrate_gluster", "quotas");
}

#[test]
fn gluster_mounts_show_what_ours_do_under_common_options() {
    scenario("migrate_gluster", "options");
}

#[test]
fn a_dry_run_names_what_would_stop_an_adoption() {
    scenario("migrate_gluster", "obstacles");
}

#[test]
fn etcd_transactions_in_its_log_are_kept_or_named() {
    scenario("migrate_etcd", "transactions");
}

#[test]
fn etcd_snapshots_move_in_and_back() {
    scenario("migrate_etcd", "snapshots");
}

#[test]
fn etcd_data_directory_moves_in_with_its_log() {
    scenario("migrate_etcd", "data_directory");
}

#[test]
fn etcd_cluster_keeps_its_members_and_only_committed_writes() {
    scenario("migrate_etcd", "cluster");
}

#[test]
fn etcd_keeps_our_records_in_its_snapshots() {
    scenario("migrate_etcd", "own_records");
}

#[test]
#[ignore = "needs kube-apiserver"]
fn etcd_moves_in_and_back_under_kube_apiserver() {
    scenario("migrate_etcd", "kubernetes");
}
