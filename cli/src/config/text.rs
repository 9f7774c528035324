//! Configuration files as people and their editors save them.

use anyhow::{Context, Result, anyhow, ensure};

/// The text of a file as editors save it: in UTF-8 or UTF-16, with or without a mark of the byte order.
pub(crate) fn decode(bytes: Vec<u8>) -> Result<String> {
    let wide = |read: fn([u8; 2]) -> u16| {
        let (units, rest) = bytes[2..].as_chunks::<2>();
        ensure!(rest.is_empty(), "truncated UTF-16 character at the end of the file");
        String::from_utf16(&units.iter().map(|unit| read(*unit)).collect::<Vec<_>>()).context("invalid UTF-16")
    };
    match bytes.get(..2) {
        Some([0xff, 0xfe]) => wide(u16::from_le_bytes),
        Some([0xfe, 0xff]) => wide(u16::from_be_bytes),
        _ => {
            let text = String::from_utf8(bytes).map_err(|e| {
                let line = 1 + e.as_bytes()[..e.utf8_error().valid_up_to()].iter().filter(|b| **b == b'\n').count();
                anyhow!("line {line} is not valid UTF-8; save the file as UTF-8")
            })?;
            // In UTF-16 every other byte of plain letters is zero.
            ensure!(!text.contains('\0'), "the file contains NUL bytes and may be UTF-16 without a byte order mark; save it as UTF-8");
            Ok(text.strip_prefix('\u{feff}').map(str::to_owned).unwrap_or(text))
        }
    }
}

/// What a flag takes for true and false, as Go reads it.
pub(crate) fn truth(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// The same in a file, where people write more words for it. YAML 1.1 knows them too.
pub(crate) fn truth_in_file(text: &str) -> Option<bool> {
    truth(text).or_else(|| match text.to_lowercase().as_str() {
        "y" | "yes" | "on" | "true" => Some(true),
        "n" | "no" | "off" | "false" => Some(false),
        _ => None,
    })
}
