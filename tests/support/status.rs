//! Reads the output of `brickraft --json volume status VOLUME`.

use serde_json::Value;

/// The volume's bricks, if all of them run and are in sync.
///
/// The state alone is not enough. A brick that has not started yet shows its recorded state, and leaves the in-sync set when it starts.
pub fn bricks_in_sync(output: &[u8]) -> Option<Vec<Value>> {
    let volumes: Value = serde_json::from_slice(output).ok()?;
    let is_in_sync = |brick: &Value| brick["online"] == true && (brick["state"] == "primary" || brick["state"] == "in sync");
    volumes[0]["bricks"].as_array().filter(|bricks| bricks.iter().all(is_in_sync)).cloned()
}
