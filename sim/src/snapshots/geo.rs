//! Geo-replication to a volume with other groups, through faults, a disaster and a failback. The target always equals a snapshot of the
//! source, after ordinary and comparing rounds alike. Both volumes are in one cluster, so each fault hits both sides.

use super::Fixture;
use super::catalog::{delete, list};
use super::tree::Tree;
use crate::checks::the_system_recovers::eventually;
use crate::checks::{snapshots_are_consistent, snapshots_never_change};
use crate::mount::visit_source;
use crate::operator::{self, command, query};
use crate::os::{chance, elapsed, ms, pick, random, random_ms};
use crate::promises::Since;
use crate::server::{address, brick_disk::ARE_SMALL};
use crate::world::VOLUME;
use brickraft_driver::task::sleep;
use brickraft_management::geo::{Command, GeoRequest, Status};
use brickraft_management::snapshot::{NewSnapshot, Origin, SnapshotRequest};
use futures_util::future::join;

const SECOND: &str = "second";
/// A snapshot that the first target takes for itself.
const OWN: &str = "own";

/// Waits until the status of a volume's session `is_wanted`. `None`: it has none.
async fn wait_for(volume: &str, is_wanted: fn(&Status) -> bool) -> Option<Status> {
    eventually("geo-replication", async || {
        let all: Vec<Status> = query(&GeoRequest::GeoStatus { volume: None }).await?;
        let status = all.into_iter().find(|status| status.volume == volume);
        if status.as_ref().is_none_or(is_wanted) { Ok(status) } else { Err(format!("{status:?}")) }
    })
    .await
}

async fn status(volume: &str) -> Status {
    wait_for(volume, |_| true).await.expect("it has a session")
}

async fn send(volume: &str, what: Command) {
    let peer = matches!(what, Command::Create { .. }).then(|| format!("{}::{SECOND}", address(0)));
    let request = GeoRequest::GeoCommand { volume: volume.into(), peer, command: what };
    eventually("a geo-replication command", async || command(&request).await).await;
}

/// Sends a command, and waits for its end.
async fn run(volume: &str, what: Command) {
    send(volume, what).await;
    wait_for(volume, |status| !status.busy).await;
}

/// A command that starts a round.
fn draw_round() -> Command {
    if chance(0.3) { Command::Repair } else { Command::Sync }
}

/// The session is stopped, so rounds run only on request.
struct Sites {
    fixture: Fixture,
    source: &'static str,
    target: &'static str,
    /// The content of [`OWN`], once it is taken.
    own: Option<Tree>,
}

impl Sites {
    /// A mount of the target must show the source's snapshot of the last complete round.
    async fn check_target(&self) -> Tree {
        let Self { fixture, source, target, .. } = self;
        let base = status(target).await.snapshot;
        let id = list(target).await.into_iter().find(|record| Some(&record.name) == base.as_ref()).expect("the target has its base").id;
        let name = list(source).await.into_iter().find(|record| record.id == id).expect("the source has the base").name;
        let (found, expected) = (fixture.read(target, "", "").await, fixture.read(&format!("snaps/{name}/{source}"), "", "").await);
        snapshots_never_change::check(&format!("the target {target}"), &found, &expected);
        found
    }

    /// Reads the target's own snapshot while a round changes the live tree. Its mounts read the last complete round in the same way.
    async fn check_own(&self) {
        let Some(expected) = self.own.clone() else { return };
        sleep(random_ms(0, 1_000)).await;
        let (what, since) = ("the target's own snapshot", Since::now());
        match visit_source(self.fixture.catalog.host, format!("snaps/{OWN}/{SECOND}"), |mount| Tree::read(mount, "", "")).await {
            Ok(found) => snapshots_never_change::check(what, &found, &expected),
            Err(error) => snapshots_never_change::check_error(what, &error, since),
        }
    }

    /// Returns what the target has afterwards.
    async fn round(&self, what: Command) -> Tree {
        let fixture = &self.fixture;
        fixture.work().await;
        let sync = async {
            let began = elapsed();
            fixture.model.burst();
            run(self.source, what).await;
            fixture.model.timeline("", began)
        };
        let (timeline, ()) = fixture.during_faults(join(sync, self.check_own())).await;
        let found = self.check_target().await;
        timeline.iter().for_each(|timeline| snapshots_are_consistent::check("the target", &found, timeline));
        if !fixture.model.is_exact() {
            fixture.quiesce().await;
        }
        found
    }

    /// Stops a round, most often while the target applies it.
    async fn interrupt_round(&self) {
        self.fixture.work().await;
        let rounds = status(self.target).await.rounds;
        send(self.source, draw_round()).await;
        for _ in 0..500 {
            let now = status(self.target).await;
            if now.in_round || now.rounds > rounds {
                break;
            }
            sleep(ms(20)).await;
        }
        sleep(random_ms(0, *pick(&[100, 600]))).await;
        run(self.source, Command::Stop).await;
        // A round that needs nothing more from the source may still end.
        sleep(ms(5_000)).await;
        self.check_target().await;
    }

    /// Promotes the target, and moves the applications there.
    async fn fail_over(&mut self, force: bool) {
        let Self { ref fixture, source, target, .. } = *self;
        fixture.work().await;
        let last = fixture.quiesce().await;
        fixture.model.pause().await;
        let promote = async {
            if !force {
                run(source, Command::Demote).await;
            }
            run(target, Command::Promote { force }).await;
            run(target, Command::Stop).await;
        };
        fixture.during_faults(promote).await;
        let is_exact = fixture.model.is_exact();
        let (promoted, mut kept) = (self.fixture.read(target, "", "").await, None);
        if force {
            self.check_target().await;
            fixture.during_faults(run(source, Command::Resync)).await;
            if let Some(unsent) = status(source).await.unsent_snapshot {
                kept = Some(fixture.read(&format!("snaps/{unsent}/{source}"), "", "").await);
            }
        }
        if is_exact && fixture.model.is_exact() {
            snapshots_never_change::check("the old source's last state", kept.as_ref().unwrap_or(&promoted), &last);
        }
        fixture.world.unmount_all().await;
        fixture.model.volume.set(target);
        fixture.model.load(&promoted);
        (self.source, self.target) = (target, source);
        wait_for(source, |status| !status.busy).await;
        self.round(draw_round()).await;
    }
}

/// The main function of the operator's process.
pub async fn play() {
    let fixture = Fixture::start().await;
    ARE_SMALL.set(chance(0.6));
    fixture.world.operator.create_named(SECOND, random(1..=3), 2).await;
    ARE_SMALL.set(false);
    operator::wait_until_healthy().await;
    run(VOLUME, Command::Create { credential: None, force: false }).await;
    let mut sites = Sites { fixture, source: VOLUME, target: SECOND, own: None };
    sites.own = Some(sites.round(draw_round()).await);
    let request = SnapshotRequest::SnapshotCreate { volume: SECOND.into(), snapshot: NewSnapshot::new(OWN, "/", Origin::User) };
    eventually("a snapshot of the target", async || command(&request).await).await;
    sites.round(Command::Sync).await;
    // A comparing round begins with whatever the interrupted one has left in the target's live tree.
    if chance(0.6) {
        sites.interrupt_round().await;
    }
    sites.round(Command::Repair).await;
    for _ in 0..random(1..=2) {
        if chance(0.7) {
            sites.interrupt_round().await;
        }
        sites.fail_over(chance(if sites.source == VOLUME { 0.8 } else { 0.2 })).await;
    }

    let (received, Sites { fixture, source, target, .. }) = (sites.check_target().await, sites);
    fixture.quiesce().await;
    for volume in [source, target] {
        if wait_for(volume, |status| !status.busy).await.is_some() {
            run(volume, Command::Delete { force: false }).await;
        }
        delete(volume, list(volume).await.into_iter().map(|record| record.name).collect()).await;
    }
    let live = fixture.read(target, "", "").await;
    snapshots_never_change::check("the former target", &live, &received);
    fixture.check_bricks(target, &live).await;
    fixture.check_bricks(source, &fixture.quiesce().await).await;
}
