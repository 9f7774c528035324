//! Deliberate bugs, with which the simulator proves that its checks can fail.
//!
//! The product asks [`Mutation::is_on`] at the line where the bug would be. The switch exists only in builds with debug assertions and
//! belongs to one real thread. In a release build the answer is the constant `false`, so the compiler removes the bug.

macro_rules! mutations {
    ($(#[$attribute:meta])* enum $kind:ident in $enabled:ident; $($(#[$doc:meta])* $name:ident,)*) => {
        $(#[$attribute])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $kind {
            $($(#[$doc])* $name,)*
        }

        #[cfg(debug_assertions)]
        thread_local! {
            static $enabled: std::cell::Cell<Option<$kind>> = const { std::cell::Cell::new(None) };
        }

        impl $kind {
            /// All of them.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// Whether this thread runs with this bug.
            #[inline]
            #[must_use]
            pub fn is_on(self) -> bool {
                #[cfg(debug_assertions)]
                return $enabled.get() == Some(self);
                #[cfg(not(debug_assertions))]
                false
            }

            /// Switches this bug on for the rest of this thread's life.
            #[cfg(debug_assertions)]
            pub fn enable(self) {
                $enabled.set(Some(self));
            }
        }
    };
}

mutations! {
    /// A deliberate bug.
    enum Mutation in ENABLED;

    /// The leader of the store commits an entry that only it has.
    CommitWithoutMajority,
    /// A member answers a linearizable read without asking the leader.
    SkipReadIndex,
    /// Bricks answer the fsync of a file without syncing its data.
    SkipFsync,
    /// The primary acknowledges a change before the secondaries have applied it.
    AckBeforeSecondary,
    /// A primary ignores the epoch that replaces it.
    IgnoreEpoch,
    /// A primary serves after its server's lease has ended.
    ServeAfterLease,
    /// A brick is healed from a copy that is older than its own.
    HealFromOlderCopy,
    /// A heal leaves out what was changed while the brick was away.
    HealSkipsMissedChanges,
    /// A heal leaves out what is changed while it runs.
    HealSkipsNewChanges,
    /// Bricks forget their replies, so a retried operation is carried out again.
    ForgetReplies,
    /// A primary never removes a file that was unlinked while it was open.
    KeepOrphans,
    /// A server lets a conflicting operation pass without recalling the lease.
    DropRecall,
    /// A mount answers a recall, but keeps its cache.
    KeepCacheAfterRecall,
    /// A mount answers a recall before it has delivered its deferred changes.
    AnswerRecallEarly,
    /// A mount uses its cache after its leases have ended.
    CacheAfterLease,
    /// A mount believes a reply although a deferred change of the same object has overtaken it.
    TrustOvertakenReply,
    /// A mount keeps reading directly from the bricks of an epoch that has passed.
    ReadInOldEpoch,
    /// A mount does not report the changes that a power cut of all bricks has lost.
    HideLostWrites,
    /// A mount does not report the failure of a deferred change.
    HideDeferredErrors,
    /// The next process of a mount does not report the deferred changes that died with the previous one.
    HideCrashLoss,
    /// The next process of a mount does not take over its locks.
    DropResumedLocks,
    /// A rename removes the old name before the new one is durable.
    RemoveBeforeDurable,
    /// A rename does not lock its source, so two that race can both commit.
    TwoCommitPoints,
    /// A server drops an abandoned intent instead of resolving it.
    DropIntent,
    /// A rebalance ignores the byte ranges that are written while it copies.
    LoseRange,
    /// A mount does not take its locks again in the group that a file has moved to.
    DropMovedLocks,
    /// A pipelined request whose answer was lost is sent again under new numbers.
    RenumberPipelinedRetry,
    /// The fsync of a striped file leaves out its chunks.
    SkipChunkSync,
    /// A truncation leaves the extents of a striped file as they are.
    KeepTruncatedStripes,
    /// A mount returns a lease without saying that its kernel still caches answers.
    IgnoreKernelCache,
    /// A primary lets writers go on when its share of a quota is used up.
    IgnoreQuotaGrant,
    /// A primary does not check the objects that a confined client names.
    IgnoreBoundary,
    /// A mount serves a file that it prefetched in the background, although the file has changed since.
    TrustBackgroundPrefetch,
    /// A server does not recall the read rights on single objects.
    KeepObjectLease,
    /// A mount serves prefetched content after its recall.
    TrustLookupContent,
}

mutations! {
    /// A deliberate bug in the leases on objects.
    #[non_exhaustive]
    enum LeaseMutation in ENABLED_IN_LEASES;

    /// Splitting an object out of a bucket lease forgets the bucket's readers.
    SplitDropsReaders,
    /// A mount keeps a byte range that was recalled.
    KeepRecalledRange,
    /// A server grants a byte range that another mount holds.
    GrantOverlappingRange,
    /// A lease comes with a reply although another mount changed the object while the request ran.
    GrantAfterChange,
    /// A mount accepts a grant that its recall has overtaken.
    AcceptRecalledGrant,
    /// A removal does not recall the right to cache the object's names.
    KeepRemovedName,
    /// A primary does not wait for the holders of the exclusive lease, or of an earlier primary's leases.
    IgnoreRoster,
    /// The deferred changes of a revoked session are applied unchecked.
    IgnoreRevocation,
    /// A process that has lost a lock goes on changing other files.
    IgnoreLostLock,
}

mutations! {
    /// A deliberate bug in the block checksums.
    #[non_exhaustive]
    enum ChecksumMutation in ENABLED_IN_CHECKSUMS;

    /// A mount does not verify what it reads.
    SkipReadVerification,
    /// A brick does not verify the old content of a block that it overwrites in part.
    SkipPartialBlockVerification,
    /// A brick changes a region without marking it open, so a power cut makes its blocks unreadable.
    SkipOpenRegion,
}

mutations! {
    /// A deliberate bug in snapshots or geo-replication.
    #[non_exhaustive]
    enum SnapshotMutation in ENABLED_IN_SNAPSHOTS;

    /// A block is overwritten before its saved copy is durable.
    SkipSavedBlockSync,
    /// A rename does not save what its new name stood for.
    SkipRenameTarget,
    /// A deleted file is destroyed although a snapshot has it.
    DestroyDeletedFile,
    /// Deleting a snapshot drops blocks that an older one needs.
    SkipBlockMerge,
    /// A snapshot is taken while mounts still have deferred changes.
    SkipLeaseRecall,
    /// A snapshot is listed before it is durable.
    SkipSnapshotSync,
    /// A diff leaves out overwritten blocks.
    SkipChangedBlocks,
    /// A delayed request frees a chunk that a restore has brought back.
    ReclaimAfterRestore,
}
