//! Checks the source of a copy against its signature, so that a damaged file does not become a new copy that passes for good.

use crate::Copier;
use crate::calls::{HealCall, ObjectInfo, Signature};
use crate::content::{ContentSum, UNREADABLE};
use crate::wire::{self, Side};
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Gfid};

impl Copier {
    /// The signature of a file on one side, unless it has none that is valid for `attr`.
    pub async fn signature(&self, side: Side, attr: &Attr) -> Result<Option<Signature>, Errno> {
        if attr.kind != FileKind::File {
            return Ok(None);
        }
        let found = match self.wire.call(side, HealCall::Signature { gfid: attr.gfid }).await {
            // A server of an earlier release does not tell a mover.
            Err(Errno::EINVAL) => None,
            answer => wire::signature(answer?)?,
        };
        Ok(found.filter(|signature| signature.mtime == attr.mtime))
    }

    /// Reads a file on one side, and returns the sum of its first `size` bytes, rounded up to whole chunks.
    pub async fn content_sum(&self, side: Side, gfid: Gfid, size: u64) -> Result<u128, Errno> {
        let (mut content, mut offset) = (ContentSum::default(), 0);
        loop {
            let (chunks, next) = wire::sums(self.wire.call(side, HealCall::Sums { gfid, offset, end: size }).await?)?;
            if chunks.iter().any(|(_, sum)| *sum == UNREADABLE) {
                return Err(Errno::EIO);
            }
            chunks.into_iter().for_each(|(chunk, sum)| content.chunk(chunk, sum));
            match next {
                Some(next) if next > offset => offset = next,
                Some(_) => return Err(wire::PROTOCOL),
                None => return Ok(content.finish()),
            }
        }
    }

    /// Copies all of an object that is still empty at the target. Returns the source's signature if the content does not match it.
    pub async fn fill_verified(&self, source: &ObjectInfo) -> Result<Option<Signature>, Errno> {
        let signature = self.signature(self.source, &source.attr).await?;
        let sum = self.fill_after(Vec::new(), source).await?;
        self.mismatch(&source.attr, signature, sum).await
    }

    /// Reads the source's file if it has a signature. Returns the signature if the content does not match it.
    pub async fn verify(&self, source: &Attr) -> Result<Option<Signature>, Errno> {
        self.mismatch(source, self.signature(self.source, source).await?, None).await
    }

    async fn mismatch(&self, source: &Attr, signature: Option<Signature>, sum: Option<u128>) -> Result<Option<Signature>, Errno> {
        let Some(signature) = signature else { return Ok(None) };
        let sum = match sum {
            Some(sum) => sum,
            None => self.content_sum(self.source, source.gfid, source.size).await?,
        };
        if (sum, source.size) == (signature.sum, signature.size) {
            return Ok(None);
        }
        // A file that was written to meanwhile has lost the signature.
        Ok(self.signature(self.source, source).await?.filter(|now| *now == signature))
    }
}
