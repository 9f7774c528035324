//! What a server that was started as `etcd` knows of its cluster. There is no management port, so the others are asked at their peer ports.

use super::{OTHERS, alarms, member};
use crate::node::context::{clock_s, peer_address};
use crate::survey::{Server, Survey, plain};
use brickraft_engine::member::MemberHandle;
use brickraft_net::peers::{PeerTls, ask_health};

/// The members, and who of them answers. Of one that answers, `why` tells what keeps it from taking part.
pub async fn survey_etcd(handle: &MemberHandle, tls: Option<&PeerTls>) -> Survey {
    let status = handle.last_status();
    let (cluster_id, leader, stalled) = (status.cluster_id, status.leader, status.disk_stalled);
    let mut asked = tokio::task::JoinSet::new();
    for id in status.membership.ids() {
        let (known, tls) = (member(&status.membership, id, status.id), tls.cloned());
        asked.spawn_local(async move {
            let told = if known.local { Ok((leader.is_some(), stalled)) } else { health(&known.peer_urls, cluster_id, tls).await };
            let answers = told.is_ok();
            let disk_stalled = matches!(told, Ok((_, true)));
            let why = told.map_or_else(Some, |(is_led, _)| (!is_led).then(|| "it has no leader".to_owned()));
            Server { address: known.peer_urls.join(", "), leader: leader == Some(id), answers, why, disk_stalled, ..known }
        });
    }
    let mut servers = asked.join_all().await;
    servers.sort_by(|a, b| (&a.host, a.id).cmp(&(&b.host, b.id)));
    Survey { at: clock_s(), servers, alarms: alarms(handle), ..Survey::default() }
}

/// Whether the member there knows a leader and whether its disk has stalled, or why it does not tell.
async fn health(urls: &[String], cluster_id: u64, tls: Option<PeerTls>) -> Result<(bool, bool), String> {
    let address = peer_address(urls).ok_or("it has not registered its address yet")?;
    match tokio::time::timeout(OTHERS, ask_health(&address, tls.as_ref())).await {
        Ok(Ok((answer, health))) if answer.cluster_id == cluster_id => Ok((answer.has_leader, health.disk_stalled)),
        Ok(Ok(_)) => Err("that address belongs to a member of another cluster".into()),
        Ok(Err(e)) => Err(plain(&e.to_string())),
        Err(_) => Err(format!("timed out after {} ms", OTHERS.as_millis())),
    }
}
