//! Direct reads, at any brick that is in sync. The client knows that the file has not changed since the primary answered in that epoch, so
//! they need no place in the order.

use super::prefetch::Waiter;
use super::types::ReplicaError;
use super::{DataTask, Disk, ReplicaCore, Role};
use crate::store::{Access, DataDone, DataOp};
use brickraft_vocabulary::fop::{Errno, Fop, Reply};
use brickraft_vocabulary::wire::DirectRead;
use bytes::Bytes;

impl<S: Disk> ReplicaCore<S> {
    /// Whether this brick has the file as the reader knows it.
    pub fn may_read(&mut self, read: &DirectRead) -> bool {
        let DirectRead { epoch, gfid, size, mtime, .. } = *read;
        self.note_use();
        let is_sound = !self.wiped && !self.dead && self.p.failed.is_none() && self.p.repair.is_none();
        let in_sync = self.role != Role::Outsider && self.group.epoch == epoch;
        is_sound
            && in_sync
            && self.damaged_file(&read.fop()).is_none()
            && self.check_in_head(gfid, read.offset, read.len.into()).is_ok()
            && matches!(self.store.query(&Fop::GetAttr { gfid }), Ok(Reply::Attr(a)) if (a.size, a.mtime) == (size, mtime))
    }

    pub(super) fn on_direct_read(&mut self, conn: u64, request: u64, read: &DirectRead) {
        if self.start_prefetch(Access::Fop(&read.fop()), || Waiter::DirectRead { conn, request, read: *read }).is_none() {
            self.start_direct_read(conn, request, read);
        }
    }

    pub(super) fn start_direct_read(&mut self, conn: u64, request: u64, read: &DirectRead) {
        if self.may_read(read) {
            let DirectRead { gfid, offset, len, .. } = *read;
            return self.submit(DataTask::DirectRead(conn, request), DataOp::Read { gfid, offset, len });
        }
        self.reply(conn, request, Err(ReplicaError::Busy), Bytes::new());
    }

    pub(super) fn direct_read_done(&mut self, conn: u64, request: u64, done: DataDone) {
        match done {
            DataDone::Read(Ok(data)) => self.reply(conn, request, Ok(Reply::Payload), data),
            _ => self.reply(conn, request, Err(ReplicaError::Errno(Errno::EIO)), Bytes::new()),
        }
    }
}
