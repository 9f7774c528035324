//! The names of servers and volumes in a mount's source and options.

pub(crate) use brickraft_management::address::parse_source as read;
use brickraft_management::address::split_hosts;
use brickraft_management::protocol::with_port;

/// Reads the value of `backup-volfile-servers`: hosts with colons between them, IPv6 addresses in brackets.
pub(crate) fn backup_servers(value: &str) -> Vec<String> {
    split_hosts(value).filter(|host| !host.is_empty()).map(with_port).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sources_are_read() {
        for same in ["a:rep", "a:/rep", "a:rep/", "a:/rep/", "a:24007:/rep//"] {
            assert_eq!(read(same).expect(same), (vec!["a:24007".into()], "rep".into()));
        }
        assert_eq!(read("a,b:/rep").expect("two").0, ["a:24007", "b:24007"]);
        assert_eq!(read("127.0.0.1:24008:rep").expect("port").0, ["127.0.0.1:24008"]);
        assert_eq!(read("[fd00::1],[::1]:24008:/rep/").expect("IPv6").0, ["[fd00::1]:24007", "[::1]:24008"]);
        assert_eq!(read("a:7:/rep//x:y/z/").expect("a directory"), (vec!["a:7".into()], "rep/x:y/z".into()));
        for bad in ["rep", ":rep", "a:", "a:/", "a,:rep", "[fd00::1]", "a:rep/..", "a:/rep/sub/../.."] {
            assert!(read(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn backup_servers_may_have_colons_in_brackets() {
        assert_eq!(backup_servers("a:[fd00::2]:b:"), ["a:24007", "[fd00::2]:24007", "b:24007"]);
    }
}
