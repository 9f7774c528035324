//! The configuration file that explains every option: what the flags' own help says, with the defaults.

use super::layers::command;
use super::numbers::Number;
use crate::etcd::is_bool;
use clap::Arg;

const HEAD: &str = "\
# Configuration of `brickraft server` (TOML). Each option is shown with its default; uncomment the ones that you change.
#
# Each key is the long name of a flag, such as --data-dir. Environment variables override this file, and flags override both.
# `brickraft config check` validates the file. Sizes and durations may have units (2GB, 30s); lists may be TOML arrays.
";

/// The width of its comments.
const COLUMNS: usize = 110;

/// Text as comments, cut between words.
fn comment(text: &str) -> String {
    let mut out = String::new();
    let mut line = String::from("#");
    for word in text.split_whitespace() {
        if line.chars().count() + word.chars().count() >= COLUMNS {
            out.push_str(&line);
            out.push('\n');
            line = String::from("#");
        }
        line.push(' ');
        line.push_str(word);
    }
    out + &line + "\n"
}

/// What may be said, where the flag itself knows it.
fn allowed(arg: &Arg) -> String {
    if let Some(number) = arg.get_long().and_then(Number::of) {
        return number.bounds().map(|bounds| format!(": {bounds}")).unwrap_or_default();
    }
    let values: Vec<String> = arg.get_possible_values().iter().map(|v| v.get_name().to_owned()).collect();
    // The help names the few that have no list of their own to it.
    let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
    let is_told = is_bool(arg) || values.iter().all(|value| help.contains(value));
    if is_told { String::new() } else { format!(": {}", values.join(", ")) }
}

/// An option, its default in a comment.
fn option(arg: &Arg) -> String {
    let name = arg.get_long().unwrap_or_default();
    let default = arg.get_default_values().first().map(|d| d.to_string_lossy().into_owned()).unwrap_or_default();
    let value = if is_bool(arg) {
        if default.is_empty() { "false".to_owned() } else { default }
    } else if Number::of(name).is_some() {
        default
    } else if default.contains('"') {
        format!("'{default}'")
    } else {
        format!("\"{default}\"")
    };
    let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
    let variable = arg.get_env().map(|v| format!(" [{}]", v.to_string_lossy())).unwrap_or_default();
    format!("\n{}#{name} = {value}\n", comment(&format!("{help}{}{variable}", allowed(arg))))
}

/// The whole file.
pub(super) fn sample() -> String {
    let command = command();
    let options = command.get_arguments().filter(|a| !a.is_hide_set() && a.get_long().is_some());
    HEAD.to_owned() + &options.map(option).collect::<String>()
}

#[cfg(test)]
mod tests {
    use super::super::file;
    use super::super::layers::{command_without_variables, settle};
    use super::*;

    /// The sample with its options in force.
    fn in_force() -> String {
        let line = |l: &str| match l.strip_prefix('#') {
            Some(option) if !option.starts_with(' ') && !option.is_empty() => format!("{option}\n"),
            _ => format!("{l}\n"),
        };
        sample().lines().map(line).collect()
    }

    #[test]
    fn every_flag_is_in_it() {
        let text = sample();
        let command = command();
        let flags: Vec<&str> = command.get_arguments().filter(|a| !a.is_hide_set()).filter_map(Arg::get_long).collect();
        assert!(flags.len() > 50, "{flags:?}");
        for flag in flags {
            assert!(text.contains(&format!("\n#{flag} = ")), "{flag} is missing");
        }
        assert!(text.lines().all(|l| l.is_empty() || l.starts_with('#')), "something is in force");
    }

    #[test]
    fn it_says_what_is_built_in() {
        let contents = file::contents(&command_without_variables(), &in_force());
        assert!(contents.problems.is_empty(), "{:?}", contents.problems);
        assert!(contents.settings.len() > 30, "{:?}", contents.settings);
        let config = |settings: &[_]| {
            let flags = settle(command_without_variables(), settings, None).expect("good");
            format!("{:?}", flags.config().expect("good"))
        };
        assert_eq!(config(&contents.settings), config(&[]));
    }
}
