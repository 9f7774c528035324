//! Finds the pieces of GlusterFS's sharded files. The first is the file itself, and piece N is `.shard/GFID.N` in any group.

use crate::format::{SHARDS, join, uuid};
use crate::migration::Migration;
use crate::names::Object;
use crate::protocol::Query;
use crate::replicas::{Replica, Unusable, Version};
use anyhow::{Context, Result, bail, ensure};
use std::collections::BTreeMap;

/// Of one file: 256 TiB with GlusterFS's default size.
const SHARDS_MAX: u64 = 1 << 22;
/// Shards that are looked up together.
const BATCH: u64 = 1024;

/// The bytes of a file from `offset` on.
pub(crate) struct Piece {
    pub offset: u64,
    pub length: u64,
    pub holders: Vec<Replica>,
}

/// A version of a file with all its data. What no piece covers is a hole.
pub(crate) struct Content {
    /// Its `intact` bricks have the whole file.
    pub head: Version,
    pub size: u64,
    /// The pieces after the head.
    pub shards: Vec<Piece>,
}

impl Content {
    fn new(mut head: Version, shards: impl Iterator<Item = (u64, Vec<Replica>)>) -> Self {
        let (shard_bytes, size) = head.sharding.unwrap_or((u64::MAX, head.holders[0].node.size));
        let piece = |(number, holders): (u64, _)| {
            let offset = number.checked_mul(shard_bytes).filter(|offset| *offset < size)?;
            Some(Piece { offset, length: shard_bytes.min(size - offset), holders })
        };
        if size > shard_bytes || size != head.holders[0].node.size {
            head.intact.clear();
        }
        Self { head, size, shards: shards.filter_map(piece).collect() }
    }

    /// The offset, length and holders of each piece that has data.
    pub(crate) fn pieces(&self) -> impl Iterator<Item = (u64, u64, &[Replica])> {
        let head = (0, self.head.sharding.map_or(self.size, |(shard_bytes, size)| shard_bytes.min(size)), &self.head.holders[..]);
        let pieces = [head].into_iter().chain(self.shards.iter().map(|piece| (piece.offset, piece.length, &piece.holders[..])));
        pieces.filter(|(_, _, holders)| holders[0].node.size > 0)
    }
}

impl Migration<'_> {
    /// The versions of a file, with their shards. A split brain in a shard splits the whole file. `trusted` is of the directory of shards.
    /// `on_damage` is told of each damaged copy that a good one replaces.
    pub(crate) fn contents(
        &self,
        file: &mut Object,
        trusted: &[usize],
        mut on_damage: impl FnMut(&Replica),
    ) -> Result<Result<Vec<Content>, Unusable>> {
        let mut versions = |object: &mut Object| {
            let found = self.verified_versions(&mut object.replicas)?;
            object.replicas.iter().filter(|replica| found.is_ok() && replica.is_damaged()).for_each(&mut on_damage);
            anyhow::Ok(found)
        };
        let heads = match versions(file)? {
            Ok(heads) => heads,
            Err(why) => return Ok(Err(why)),
        };
        let count = heads.iter().filter_map(|head| head.sharding).map(|(shard_bytes, size)| size.div_ceil(shard_bytes)).max().unwrap_or(0);
        if count <= 1 {
            return Ok(Ok(heads.into_iter().map(|head| Content::new(head, std::iter::empty())).collect()));
        }
        ensure!(
            count <= SHARDS_MAX,
            "its size attribute says that it has {count} shards, and the limit is {SHARDS_MAX}; copy or remove it in GlusterFS"
        );
        let id = uuid(file.id.context("it is sharded, but has no valid gfid; copy or remove it in GlusterFS")?);
        let mut shards = BTreeMap::<u64, Vec<Version>>::new();
        for first in (1..count).step_by(BATCH as usize) {
            for (number, mut object) in self.shards(&id, first..count.min(first + BATCH), trusted)? {
                let found = match versions(&mut object)? {
                    Ok(found) => found,
                    Err(Unusable::OnlyOnArbiter) => bail!("only an arbiter has its shard {id}.{number}"),
                    Err(why) => return Ok(Err(why)),
                };
                found.into_iter().for_each(|version| shards.entry(number).or_default().push(version));
            }
        }
        let content = |nth: usize| {
            let pick = |versions: &[Version]| versions[nth.min(versions.len() - 1)].clone();
            let mut head = pick(&heads);
            head.intact.retain(|_| nth < heads.len());
            Content::new(head, shards.iter().map(|(number, versions)| (*number, pick(versions).holders)))
        };
        Ok(Ok((0..shards.values().map(Vec::len).fold(heads.len(), usize::max)).map(content).collect()))
    }

    fn shards(&self, id: &str, numbers: std::ops::Range<u64>, trusted: &[usize]) -> Result<Vec<(u64, Object)>> {
        let path = |number| Query::Path(join(SHARDS, format!("{id}.{number}").as_bytes()));
        let queries = numbers.flat_map(|number| (0..self.plan.bricks.len()).map(move |brick| (number as usize, brick, path(number))));
        let mut replicas = BTreeMap::<_, Vec<_>>::new();
        self.find(queries.collect())?.into_iter().for_each(|(number, replica)| replicas.entry(number as u64).or_default().push(replica));
        let mut shards = Vec::new();
        for (number, replicas) in replicas {
            shards.extend(self.objects(replicas, trusted)?.into_iter().map(|object| (number, object)));
        }
        Ok(shards)
    }
}
