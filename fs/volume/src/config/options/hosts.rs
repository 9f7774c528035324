//! Lists of hosts, as `auth.allow` and `auth.reject` have them.

use brickraft_vocabulary::project::normalize;
use std::fmt;
use std::net::IpAddr;

/// The list that names nobody.
pub const NONE: &str = "none";

/// Which hosts are meant. Names are looked up by who asks [`Hosts::include`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Hosts(Vec<Entry>);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Entry {
    /// An address as text, in which `*` stands for anything.
    Pattern(String),
    /// The addresses that begin with so many bits of this one.
    Network(IpAddr, u8),
    Name(String),
    /// Hosts that may use only this directory.
    Directory(String, Hosts),
}

impl Hosts {
    /// Reads a list with commas.
    ///
    /// # Errors
    /// What in it is no host.
    pub fn read(text: &str) -> Result<Self, String> {
        if text.eq_ignore_ascii_case(NONE) {
            return Ok(Self::default());
        }
        text.split(',').map(|entry| Entry::read(entry.trim())).collect::<Result<_, _>>().map(Self)
    }

    /// The host names in the list.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        let entries = self.0.iter().chain(self.directories().flat_map(|(_, hosts)| &hosts.0));
        entries.filter_map(|entry| if let Entry::Name(name) = entry { Some(name.as_str()) } else { None })
    }

    /// The directories in the list, each with its hosts. [`Hosts::include`] leaves those out.
    pub fn directories(&self) -> impl Iterator<Item = (&str, &Self)> {
        self.0.iter().filter_map(|entry| if let Entry::Directory(path, hosts) = entry { Some((path.as_str(), hosts)) } else { None })
    }

    /// Whether the host at `address` is meant; `is_called` tells whether a name is that host's.
    pub fn include(&self, address: IpAddr, is_called: impl Fn(&str) -> bool) -> bool {
        let address = address.to_canonical();
        self.0.iter().any(|entry| match entry {
            Entry::Pattern(pattern) => matches(pattern, &address.to_string()),
            Entry::Network(network, bits) => first_bits(*network, *bits) == first_bits(address, *bits),
            Entry::Name(name) => is_called(name),
            Entry::Directory(..) => false,
        })
    }
}

impl fmt::Display for Hosts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str(NONE);
        }
        for (i, entry) in self.0.iter().enumerate() {
            let comma = if i == 0 { "" } else { "," };
            match entry {
                Entry::Pattern(text) | Entry::Name(text) => write!(f, "{comma}{text}")?,
                Entry::Network(address, bits) => write!(f, "{comma}{address}/{bits}")?,
                Entry::Directory(path, hosts) => write!(f, "{comma}{path}({})", hosts.to_string().replace(',', "|"))?,
            }
        }
        Ok(())
    }
}

impl Entry {
    fn read(text: &str) -> Result<Self, String> {
        if text.contains(['(', ')']) {
            let parts = text.strip_suffix(')').and_then(|text| text.rsplit_once('('));
            let (path, hosts) =
                parts.ok_or_else(|| format!("'{text}' is not a directory with its hosts, as in /data(10.0.0.1|10.0.1.*)"))?;
            let hosts = hosts.split('|').map(|host| Self::read(host.trim())).collect::<Result<_, _>>()?;
            return Ok(Self::Directory(normalize(path.trim_end())?, Hosts(hosts)));
        }
        if let Ok(address) = text.parse::<IpAddr>() {
            return Ok(Self::Pattern(address.to_canonical().to_string()));
        }
        if let Some((address, bits)) = text.split_once('/').filter(|(address, _)| !address.is_empty()) {
            let network = address.parse::<IpAddr>().ok().zip(bits.parse::<u8>().ok());
            let network = network.filter(|(address, bits)| *bits <= if address.is_ipv4() { 32 } else { 128 });
            return network.map(|(a, b)| Self::Network(a, b)).ok_or_else(|| format!("'{text}' is not a network, as in 10.0.0.0/24"));
        }
        if text.contains('*') {
            let v4 = text.bytes().all(|b| b.is_ascii_digit() || b"*.".contains(&b));
            let v6 = text.contains(':') && text.bytes().all(|b| b.is_ascii_hexdigit() || b"*:".contains(&b));
            if v4 || v6 {
                return Ok(Self::Pattern(text.to_ascii_lowercase()));
            }
            return Err(format!(
                "'{text}': wildcards match addresses (10.0.0.*), not names; list the names, or use a network (10.0.0.0/24)"
            ));
        }
        let is_name = !text.is_empty() && text.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b));
        // `10.0.0` and `10.0.0.300` are slips.
        let is_number = text.bytes().all(|b| b.is_ascii_digit() || b == b'.');
        if is_name && !is_number {
            Ok(Self::Name(text.to_ascii_lowercase()))
        } else {
            Err(format!("'{text}' is not an address or a host name"))
        }
    }
}

/// The leading bits of an address, and of which kind it is.
fn first_bits(address: IpAddr, bits: u8) -> (bool, u128) {
    let (all, len) = match address {
        IpAddr::V4(v4) => (u128::from(v4.to_bits()) << 96, 128),
        IpAddr::V6(v6) => (v6.to_bits(), 128),
    };
    (address.is_ipv4(), all.checked_shr(len - u32::from(bits)).unwrap_or(0))
}

/// Whether `text` fits `pattern`, in which `*` stands for anything.
fn matches(pattern: &str, text: &str) -> bool {
    let Some((start, rest)) = pattern.split_once('*') else { return pattern == text };
    let (between, end) = rest.rsplit_once('*').unwrap_or(("", rest));
    let inner = text.strip_prefix(start).and_then(|text| text.strip_suffix(end));
    // The first place where a part fits leaves the most room for the others.
    let rest = between.split('*').try_fold(inner, |text, part| text.map(|text| text.split_once(part).map(|(_, rest)| rest)));
    rest.flatten().is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn include(list: &str, address: &str) -> bool {
        let hosts = Hosts::read(list).unwrap_or_else(|e| panic!("{list}: {e}"));
        hosts.include(address.parse().expect("an address"), |name| name == "me")
    }

    #[test]
    fn addresses_networks_patterns_and_names_are_matched() {
        for (list, yes, no) in [
            ("10.0.0.7", "10.0.0.7", "10.0.0.70"),
            ("10.0.0.*", "10.0.0.70", "10.0.1.7"),
            ("10.*.7", "10.0.0.7", "10.0.0.8"),
            ("1.2.3.4, 10.0.0.0/8", "10.200.0.7", "11.0.0.7"),
            ("10.0.0.130/25", "10.0.0.200", "10.0.0.100"),
            ("fd00::/16", "fd00::1", "fe80::1"),
            ("fe80:*", "fe80::7", "fd00::7"),
            ("10.0.0.7", "::ffff:10.0.0.7", "::ffff:10.0.0.8"),
            ("0.0.0.0/0", "1.2.3.4", "fe80::1"),
        ] {
            assert!(include(list, yes), "{list} includes {yes}");
            assert!(!include(list, no), "{list} does not include {no}");
        }
        assert!(include("*", "fe80::1") && include("ME", "1.2.3.4") && !include("you", "1.2.3.4") && !include("none", "1.2.3.4"));
    }

    #[test]
    fn what_is_no_host_is_refused() {
        for (bad, why) in [
            ("10.0.0.0/33", "network"),
            ("10.0.0.300", "not an address"),
            ("10.0.0", "not an address"),
            ("a,,b", "not an address"),
            ("*.example.com", "list the names"),
            ("dir(10.0.0.1)", "absolute path"),
            ("/dir(10.0.0.1", "not a directory with its hosts"),
            ("/dir()", "not an address"),
            ("a b", "not an address"),
        ] {
            let said = Hosts::read(bad).expect_err(bad);
            assert!(said.contains(why), "{bad}: {said}");
        }
        assert_eq!(Hosts::read("10.0.0.0/8 , Me,*").expect("good").to_string(), "10.0.0.0/8,me,*");
        assert_eq!(Hosts::read("/a/ (Me | 10.0.0.0/8),/(*)").expect("good").to_string(), "/a(me|10.0.0.0/8),/(*)");
    }
}
