//! Text for people, JSON for programs.

use serde::Serialize;
use serde_json::Value;

/// Fields that hold ids of servers and bricks, one or several. They are numbers of 64 bits, of which jq and JavaScript keep 53.
const IDS: [&str; 12] =
    ["id", "session", "node", "leader", "brick", "primary", "in_sync", "members", "away", "groups", "incarnation", "incarnations"];

#[derive(Clone, Copy, Debug)]
pub(crate) struct Printer {
    pub(crate) json: bool,
}

impl Printer {
    /// Prints `value` as JSON, or what `text` makes of it.
    pub(crate) fn show<T: Serialize>(self, value: &T, text: impl FnOnce(&T) -> String) {
        if self.json {
            let mut value = serde_json::to_value(value).expect("plain data");
            write_ids(&mut value, false);
            println!("{value:#}");
        } else {
            println!("{}", text(value).trim_end());
        }
    }

    pub(crate) fn error(self, e: &anyhow::Error) {
        if self.json {
            println!("{}", serde_json::json!({ "error": format!("{e:#}") }));
        }
        eprintln!("{e:#}");
    }
}

/// Ids as the text shows them: 16 hexadecimal digits.
fn write_ids(value: &mut Value, is_id: bool) {
    match value {
        Value::Number(n) if is_id => {
            if let Some(id) = n.as_u64() {
                *value = format!("{id:016x}").into();
            }
        }
        Value::Array(all) => all.iter_mut().for_each(|v| write_ids(v, is_id)),
        Value::Object(fields) => {
            let written = std::mem::take(fields).into_iter().map(|(name, mut value)| {
                let by_id = name.parse::<u64>().ok().filter(|_| is_id);
                write_ids(&mut value, by_id.is_some() || IDS.contains(&name.as_str()));
                (by_id.map_or(name, |id| format!("{id:016x}")), value)
            });
            *fields = written.collect();
        }
        _ => {}
    }
}

/// What a server says besides that it did it, on a line of its own.
pub(crate) fn note(answer: &Value) -> String {
    answer["warning"].as_str().map(|w| format!("\nnote: {w}")).unwrap_or_default()
}

/// Rows under headings, columns as wide as their content.
pub(crate) fn table(head: &[&str], rows: &[Vec<String>]) -> String {
    let columns = head.len();
    let mut width: Vec<usize> = head.iter().map(|h| h.chars().count()).collect();
    for row in rows {
        for (w, cell) in width.iter_mut().zip(row) {
            *w = (*w).max(cell.chars().count());
        }
    }
    let line = |cells: Vec<&str>| {
        let mut out = String::new();
        for (i, cell) in cells.iter().enumerate() {
            if i + 1 == columns {
                out.push_str(cell);
            } else {
                out.push_str(&format!("{cell:<w$}  ", w = width[i]));
            }
        }
        out.trim_end().to_owned() + "\n"
    };
    let mut out = line(head.to_vec());
    for row in rows {
        out.push_str(&line(row.iter().map(String::as_str).collect()));
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn ids_are_text_wherever_they_stand() {
        let big = 0xf50d_83be_4c5e_767c_u64;
        let mut value = json!({
            "id": big, "epoch": 7, "groups": [[big, 1]], "volume": { "id": "abc" },
            "config": { "in_sync": [big], "incarnations": { big.to_string(): big } },
            "heals": [{ "brick": big, "bytes": 12 }],
        });
        write_ids(&mut value, false);
        let id = "f50d83be4c5e767c";
        let wanted = json!({
            "id": id, "epoch": 7, "groups": [[id, "0000000000000001"]], "volume": { "id": "abc" },
            "config": { "in_sync": [id], "incarnations": { id: id } },
            "heals": [{ "brick": id, "bytes": 12 }],
        });
        assert_eq!(value, wanted);
    }
}
