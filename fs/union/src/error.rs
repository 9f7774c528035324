//! Why a union could not be put together or changed.

use brickraft_vocabulary::fop::Errno;

/// Why a union could not be put together, or its branches not be changed.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages say it")]
pub enum UnionError {
    #[error("a union needs at least one branch")]
    NoBranches,
    #[error("a union has at most {} branches", super::config::BRANCHES_MAX)]
    TooManyBranches,
    #[error("branch {branch}: {doing}: {why}")]
    Branch { branch: String, doing: &'static str, why: Errno },
    #[error("branch {branch} cannot be written to: {why}{advice}")]
    Unwritable { branch: String, why: Errno, advice: &'static str },
    #[error("branch {branch} is given twice")]
    Twice { branch: String },
    #[error("branch {branch} lies inside branch {other}: give directories that do not contain each other")]
    Nested { branch: String, other: String },
    #[error("branch {branch} is not part of this union (list the branches)")]
    NotABranch { branch: String },
    #[error("branch {branch} is in use by {user}: close it first")]
    Busy { branch: String, user: String },
    #[error(
        "branch {branch} is needed: {files} files are only partly copied up from it, including {example}; complete them first \
         (brickraft union complete DIR), or remove them"
    )]
    Needed { branch: String, files: usize, example: String },
    #[error("lazy-cpup and layout=overlay exclude each other: overlayfs would treat partial copies as complete files")]
    LazyOverlay,
    #[error("lazy-cpup and volatile exclude each other: the record of copied blocks must survive a crash")]
    LazyVolatile,
    #[error(
        "branch {branch} was written to with the option volatile by a union that is still running or was not unmounted cleanly, so its \
         files may be incomplete. Use an empty branch or, if the machine has not crashed since, remove the marker: rmdir \
         {branch}/.wh..wh.volatile"
    )]
    Volatile { branch: String },
    #[error("{0} is not supported yet")]
    NotSupportedYet(&'static str),
}
