//! The etcd version that both the client ports and the peer ports report.

/// The etcd version that this API is equal to. Kubernetes asks for watch progress on 3.5.13 and later, and kubeadm wants 3.5.24.
pub const ETCD_VERSION: &str = "3.5.36";

/// The page `/version`.
pub fn versions(version: &str) -> String {
    format!("{{\"etcdserver\":\"{version}\",\"etcdcluster\":\"{}\"}}", cluster_version(version))
}

/// The version of a cluster whose members have `version`: theirs up to the minor number.
pub fn cluster_version(version: &str) -> String {
    format!("{}.0", version.rsplit_once('.').map_or(version, |(minor, _)| minor))
}
