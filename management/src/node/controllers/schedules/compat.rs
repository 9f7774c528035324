//! The cron lines that 0.4.0 reads. As the store's leader, it skips a schedule with any other.

const WORDS: [&str; 4] = ["hourly", "daily", "weekly", "monthly"];
/// For each field: its largest value, and the names of its values from 0 on.
const FIELDS: [(usize, &str); 5] =
    [(59, ""), (23, ""), (31, ""), (12, " jan feb mar apr may jun jul aug sep oct nov dec"), (7, "sun mon tue wed thu fri sat")];

/// Whether 0.4.0 reads this valid line.
pub fn is_read_by_0_4(line: &str) -> bool {
    let fields = Vec::from_iter(line.split_whitespace());
    let is_read = |(field, (max, names)): (&&str, (usize, &str))| field.split(',').all(|item| is_item_read(item, max, names));
    WORDS.contains(&line.trim_start_matches('@')) || (fields.len() == FIELDS.len() && fields.iter().zip(FIELDS).all(is_read))
}

fn is_item_read(item: &str, max: usize, names: &str) -> bool {
    let value = |word: &str| names.split(' ').position(|name| !name.is_empty() && name.eq_ignore_ascii_case(word)).or(word.parse().ok());
    let (span, step) = item.split_once('/').unwrap_or((item, "1"));
    let is_span_read = match span.split_once('-') {
        Some((first, last)) => value(first).zip(value(last)).is_some_and(|(first, last)| first <= last),
        None => span == "*" || value(item).is_some(),
    };
    is_span_read && step.parse().is_ok_and(|step: usize| step <= max)
}

#[test]
fn only_the_syntax_of_0_4_counts() {
    for line in ["@weekly", "daily", "*/25 8-9 * * Mon-fri", "5,7 1 30 * sat", "0 0 29 feb 0-7/2"] {
        assert!(is_read_by_0_4(line), "{line}");
    }
    for line in ["Daily", "@yearly", "0/15 * * * *", "0 0 * * sat-sun", "0 */24 * * *", "0 0 ? * MON", "0 0 L * *", "0 0 * * 1#2"] {
        assert!(!is_read_by_0_4(line), "{line}");
    }
}
