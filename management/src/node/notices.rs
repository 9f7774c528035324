//! What a server tells mounts by itself, on a connection for each session: that their group has changed, that it lives, or that somebody
//! waits for their leases. One that is stopped waits until they have heard who is the primary after it.

use super::access::Caller;
use super::bricks::Bricks;
use super::port::invalid;
use brickraft_brick::replica::{BrickId, GroupConfig, ReplicaEvent};
use brickraft_net::frame::{encode, write_all};
use brickraft_net::server::Accepted;
use brickraft_vocabulary::wire::{NOT_YET, NOTICE, Notice, NoticeHello, SILENCE_MAX};
use std::io;
use std::rc::Rc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::io::AsyncWriteExt;

/// Milliseconds between the times at which mounts are told that all is well: many at once cost less than each by itself.
const BEAT_MS: u32 = 10;

/// The time until the last beat before [`NOTICE`] is over.
fn until_beat() -> Duration {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    NOTICE - Duration::from_millis((now.subsec_millis() % BEAT_MS).into())
}

/// The configuration of a brick's group, when it is newer than what was told.
fn news_of(bricks: &Bricks, brick: BrickId, told: u64) -> Option<GroupConfig> {
    let view = bricks.view();
    let record = view.bricks.get(&brick)?;
    view.group(&record.volume, record.group).filter(|config| config.epoch > told).cloned()
}

/// Speaks to a mount that may use the volume, until it is silent for too long, or is gone.
pub(super) async fn serve(peer: Accepted, caller: &Caller, bricks: &Rc<Bricks>) -> io::Result<()> {
    let hello = NoticeHello::read(&peer.hello.head).map_err(|e| invalid(format!("greeting for notices: {e}")))?;
    let stay = bricks.guests().enter(hello.brick, (hello.session, hello.key), caller).await?;
    if stay.is_refused() {
        return Ok(());
    }
    tokio::select! {
        spoken = speak(peer, &hello, bricks) => spoken,
        () = stay.ends() => Ok(()),
    }
}

async fn speak(mut peer: Accepted, hello: &NoticeHello, bricks: &Rc<Bricks>) -> io::Result<()> {
    let (mut changes, mut leaving) = (bricks.changes(), bricks.leaving());
    let ear = bricks.leases().listen(hello.brick, hello.session);
    let mut told = 0;
    for id in 1.. {
        let is_last = *leaving.borrow_and_update();
        let news = news_of(bricks, hello.brick, told);
        let asked_back = if is_last || news.is_some() { Vec::new() } else { ear.asked_back() };
        told = news.as_ref().map_or(told, |config| config.epoch);
        let notice = match news {
            Some(config) => Notice::Group(config),
            None if asked_back.is_empty() => Notice::Alive,
            None => Notice::GiveBack(asked_back.clone()),
        };
        let head = postcard::to_allocvec(&notice).expect("plain data");
        write_all(&mut peer.write, &mut [encode(id, &head, 0)]).await?;
        // TLS may keep it back.
        peer.write.flush().await?;
        let answer = tokio::time::timeout(SILENCE_MAX, peer.frames.next());
        let Some(answer) = answer.await.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?? else { break };
        if answer.head != NOT_YET {
            ear.given_back(&asked_back);
        }
        if is_last {
            break;
        }
        bricks.deliver(hello.brick, ReplicaEvent::SessionAlive(hello.session));
        if news_of(bricks, hello.brick, told).is_some() || !ear.asked_back().is_empty() {
            continue;
        }
        let news = async {
            while changes.changed().await.is_ok() {
                if news_of(bricks, hello.brick, told).is_some() {
                    return;
                }
            }
        };
        tokio::select! {
            () = news => {}
            () = ear.rings() => {}
            _ = leaving.changed() => {}
            () = tokio::time::sleep(until_beat()) => {}
        }
    }
    Ok(())
}
