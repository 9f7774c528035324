//! A quota is neither overshot nor refused early, and its reported usage is what the bricks hold.

use super::require;
use super::the_system_recovers::eventually;
use crate::operator;
use crate::server::server_of;
use crate::world::{VOLUME, World};
use brickraft_brick::heal::HealStore;
use brickraft_brick::store::{BrickStore, SimStore};
use brickraft_management::protocol::Ask;
use brickraft_management::quota::{Quota, QuotaCommand};
use brickraft_vocabulary::fop::{Errno, FileKind, Fop, Gfid, Reply};
use brickraft_vocabulary::project::{ProjectId, XATTR_LABEL};
use brickraft_vocabulary::stripe::is_chunk;

/// Writers have added `accepted` where `room` was left, until each got its error. Their requests in flight are `slack`.
pub fn check_filled(accepted: u64, room: u64, slack: u64, errors: [Errno; 2]) {
    require!(errors == [Errno::EDQUOT; 2], "the writers ended with {errors:?}");
    require!(accepted.abs_diff(room) <= slack, "{accepted} was accepted where {room} was left");
}

/// A writer has removed files of `freed` steps from a full directory, and has then written until its error.
pub fn check_refilled(accepted: u64, freed: u64, slack: u64, error: Errno) {
    require!(error == Errno::EDQUOT && accepted + slack >= freed, "{error} after {accepted}, where {freed} was freed");
}

/// Bytes and objects with the project's label.
fn stored(store: &mut SimStore, project: ProjectId) -> [u64; 2] {
    let (mut sum, mut after) = ([0, 0], None);
    while let Ok(Reply::Objects(page)) = store.query(&Fop::Objects { first: 0, last: u16::MAX, after })
        && let Some((last, ..)) = page.last()
    {
        after = Some(*last);
        for (gfid, kind, _) in page {
            if let Ok(Reply::Data(label)) = store.query(&Fop::GetXattr { gfid, name: XATTR_LABEL.into() })
                && ProjectId::from_label(&label) == project
                && let Ok(Reply::Attr(attr)) = store.query(&Fop::GetAttr { gfid })
            {
                sum[0] += if kind == FileKind::File { (attr.blocks * 512).min(attr.size).next_multiple_of(4096) } else { 0 };
                let xattrs = store.heal_xattrs(gfid).into_iter().flatten().filter(|(name, _)| !name.starts_with(b"trusted.brickraft"));
                sum[0] +=
                    xattrs.map(|(name, value)| (name.len() + value.len()) as u64).sum::<u64>().next_multiple_of(4096).saturating_sub(4096);
                sum[1] += u64::from(!is_chunk(gfid));
            }
        }
    }
    sum
}

/// Compares the volume's only quota, which is on `dir`, with the primaries. Returns its bytes and objects.
/// Other copies may take less space, since a heal turns zeros into holes.
pub async fn check_usage(world: &World, dir: Gfid) -> [u64; 2] {
    let disk = |brick: &String| world.servers[server_of(brick)].disks().get(brick).expect("each brick has a disk");
    eventually("the quota's usage to be that of the bricks", async || {
        let list = Ask::VolumeQuota { name: VOLUME.into(), command: QuotaCommand::List { paths: Vec::new() } };
        let quota = operator::query::<Vec<Quota>>(&list).await?.pop().ok_or("no quota is listed")?;
        let primaries = operator::bricks_in_state("primary").await?;
        let groups = primaries.iter().map(|brick| stored(&mut disk(brick).state().store, ProjectId::of(dir)));
        let expected = groups.fold([0, 0], |a, b| [a[0] + b[0], a[1] + b[1]]);
        let is_right = [quota.bytes, quota.objects].map(|gauge| gauge.map(|gauge| gauge.used)) == expected.map(Some) && !quota.is_counting;
        if is_right { Ok(expected) } else { Err(format!("{quota:?} instead of {expected:?}")) }
    })
    .await
}
