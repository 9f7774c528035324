//! Executes copies within the group ([`brickraft_vocabulary::copy`]).

use super::{CompoundExecutor, split_payload};
use brickraft_brick::replica::ReplicaError;
use brickraft_vocabulary::caller::User;
use brickraft_vocabulary::copy::{Piece, checksum};
use brickraft_vocabulary::fop::{Errno, Fop, PAYLOAD_BYTES_MAX, Reply};
use brickraft_vocabulary::internal::envelope::Position;
use brickraft_vocabulary::steps::{Outcome, Step};
use brickraft_vocabulary::volume::Through;
use brickraft_vocabulary::wire::SeveralAnswer;
use bytes::{Bytes, BytesMut};

impl CompoundExecutor<'_> {
    /// Copies one piece after the other, up to the first that fails or is short. So a file never has a gap before copied data.
    pub(super) async fn copy(&mut self, user: Option<User>, position: Position, steps: &[Step]) -> (SeveralAnswer, Bytes) {
        let (mut outcomes, mut checksums) = (Vec::new(), BytesMut::new());
        for pair in steps.chunks(2) {
            match self.copy_piece(user, position.step(outcomes.len()), pair, &mut outcomes).await {
                Ok(true) => continue,
                Ok(false) => {}
                Err(ReplicaError::Errno(e)) => outcomes.push(Err(e)),
                Err(e) => return (Err(e), Bytes::new()),
            }
            break;
        }
        (Ok(outcomes.into_iter().map(|outcome| split_payload(outcome, &mut checksums)).collect()), checksums.freeze())
    }

    /// Adds the outcomes of the steps that succeed, and returns whether the whole piece was written.
    async fn copy_piece(
        &mut self,
        user: Option<User>,
        position: Position,
        pair: &[Step],
        outcomes: &mut Vec<Outcome>,
    ) -> Result<bool, ReplicaError> {
        let piece = Piece::from_steps(pair).filter(|(piece, _)| piece.len as usize <= PAYLOAD_BYTES_MAX);
        let (Piece { from, to, len }, through) = piece.ok_or(ReplicaError::Errno(Errno::EINVAL))?;
        let (read, write) = (Fop::Read { gfid: from.0, offset: from.1, len }, Fop::Write { gfid: to.0, offset: to.1 });
        let (_, data) = self.operation(user, position, Through::default(), read, Bytes::new()).await?;
        // Only the mount can tell whether the end of a chunk is a hole or a loss.
        if data.len() != len as usize {
            return Err(ReplicaError::Errno(Errno::ENODATA));
        }
        outcomes.push(Ok((Reply::Done, Bytes::new())));
        self.server.prepare_projects(self.admission, self.session, std::iter::once((&write, &data[..], false))).await;
        let (reply, _) = self.operation(user, position.step(1), through, write, data.clone()).await?;
        let written = if let Reply::Written { len, .. } = reply { data.len().min(len as usize) } else { 0 };
        // A retry reads again, but its write may be answered from the reply cache.
        outcomes.push(Ok((reply, if position.retry { Bytes::new() } else { checksum(&data[..written]) })));
        Ok(written == data.len())
    }
}
