//! Gives link(2) one winner. The store accepts a link that exists already, because movers, appliers and transactions repeat theirs.

use super::snapshots::names_hidden;
use super::{Admission, Guard};
use crate::replica::protocol::pipeline::Pipeline;
use crate::replica::{ClientRequest, Cx, ReplicaError};
use brickraft_vocabulary::fop::{Attr, Errno, Fop};

pub struct ExclusiveLinks;

impl Guard for ExclusiveLinks {
    fn admit(&mut self, cx: &mut Cx, _: &mut Pipeline, r: &mut ClientRequest, _: &[Attr]) -> Admission {
        let Fop::Link { parent, ref name, .. } = r.fop else { return Ok(()) };
        let is_users =
            r.session != 0 && r.fence == 0 && r.time.is_none() && !parent.is_per_group() && !names_hidden(&r.fop) && !cx.is_mover(r);
        let may_be_own = r.retry && cx.sessions.is_doubtful(r.session, r.op);
        let is_taken = is_users && !may_be_own && cx.store.query(&Fop::Lookup { parent, name: name.clone() }).is_ok();
        if is_taken { Err(ReplicaError::Errno(Errno::EEXIST)) } else { Ok(()) }
    }
}
