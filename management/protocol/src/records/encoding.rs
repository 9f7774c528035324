//! How records are stored so that releases below their volume's format level cannot parse them.
//!
//! Every release skips a record that it cannot parse, and ignores unknown fields. So each level has a shape of its own (FORMAT.md,
//! "Format levels").

use super::VolumeRecord;
use brickraft_vocabulary::level::{FormatLevel, UnsupportedLevel};
use serde::de::{DeserializeOwned, Error, IgnoredAny};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// The fields of a volume's record in 0.3.0, in order. That release also reads them from an array, which is too long for 0.2.0.
const LEVEL_3_FIELDS: [&str; 11] =
    ["id", "name", "replica", "status", "groups", "buckets", "options", "apart", "rebalance", "check", "workers"];

/// A record from level 4 on.
#[derive(Serialize, Deserialize)]
struct Envelope<T> {
    format_level: FormatLevel,
    record: T,
}

/// The stored form of a record that belongs to a volume of `level`.
pub fn at_level(level: FormatLevel, record: &impl Serialize) -> Value {
    if level >= FormatLevel::V4 { json!(Envelope { format_level: level, record }) } else { json!(record) }
}

/// The stored form of a volume's own record.
pub fn volume(volume: &VolumeRecord) -> Value {
    let level = volume.format_level();
    let mut stored = at_level(level, volume);
    if level >= FormatLevel::V4 {
        return stored;
    }
    stored["options"] = json!(volume.options);
    if level == FormatLevel::V3 {
        (stored["apart"], stored["workers"]) = (json!(volume.apart), json!(volume.workers));
        return LEVEL_3_FIELDS.iter().map(|field| stored[field].take()).collect();
    }
    if level == FormatLevel::V2 {
        stored["buckets"] = json!({ "version": volume.buckets.version, "shares": volume.buckets.ranges });
    }
    stored
}

/// The level in a record's envelope, if it has one.
pub(super) fn envelope_level(bytes: &[u8]) -> Option<Result<FormatLevel, UnsupportedLevel>> {
    serde_json::from_slice::<Envelope<IgnoredAny>>(bytes).ok().map(|envelope| envelope.format_level.supported())
}

/// Reads a record of any supported level.
pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> serde_json::Result<T> {
    if bytes.starts_with(b"[") {
        let values: Vec<Value> = serde_json::from_slice(bytes)?;
        return serde_json::from_value(LEVEL_3_FIELDS.into_iter().zip(values).collect());
    }
    serde_json::from_slice(bytes).or_else(|not_plain| {
        envelope_level(bytes).ok_or(not_plain)?.map_err(serde_json::Error::custom)?;
        serde_json::from_slice(bytes).map(|envelope: Envelope<T>| envelope.record)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::{BucketTable, ClusterView};

    fn released(groups: usize, options: &Value) -> VolumeRecord {
        let (buckets, groups) = (BucketTable::equal(groups), vec![[u64::MAX]; groups]);
        let record = json!({
            "id": "1", "name": "v", "replica": 1, "status": "Started", "groups": groups, "buckets": buckets, "options": options
        });
        decode(record.to_string().as_bytes()).expect("a record of 0.3.0")
    }

    #[test]
    fn a_released_volume_has_the_level_of_its_features() {
        for (groups, options, levels) in [
            (1, json!({}), [1, 1]),
            (2, json!({}), [2, 2]),
            (2, json!({ "features.shard": "on" }), [3, 3]),
            (2, json!({ "features.shard": "on", "format-level": "2" }), [3, 3]),
            (1, json!({ "features.quota": "on" }), [3, 1]),
            (2, json!({ "auth.allow": "/a(10.0.0.1)" }), [3, 2]),
        ] {
            let record = released(groups, &options);
            assert_eq!([record.format_level(), record.mount_level()].map(FormatLevel::number), levels, "{options}");
        }
    }

    #[test]
    fn each_level_is_read_back_and_the_next_one_is_refused() {
        let (mut record, mut view) = (released(1, &json!({ "user.a": "b" })), ClusterView::default());
        record.workers.insert("check".into(), 7);
        for level in (1..=FormatLevel::NEWEST.number() + 1).map(FormatLevel::new) {
            record.raise_format_level(level);
            view.apply(b"volume/v", Some(volume(&record).to_string().as_bytes()), level.number().into());
            assert_eq!(view.volumes.get("v"), level.supported().ok().map(|_| &record));
            assert_eq!(view.check_supported("v").is_ok(), level.supported().is_ok());
        }
        assert_eq!(view.revision("volume/v"), u64::from(FormatLevel::NEWEST.number()), "no compare-and-swap can replace it");
    }
}
