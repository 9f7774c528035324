//! The kinds of operations that are told apart, under GlusterFS's names. What it does not have has a name of our own.

use brickraft_vocabulary::fop::{FALLOC_PUNCH_HOLE, FALLOC_ZERO_RANGE, Fop, Gfid};

macro_rules! kinds {
    ($($kind:ident $name:literal)*) => {
        /// A kind of operation.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Kind { $($kind),* }

        impl Kind {
            /// The names, each in the place of its kind.
            pub const NAMES: [&'static str; [$($name),*].len()] = [$($name),*];
        }
    };
}

kinds! {
    Lookup "LOOKUP"
    Stat "STAT"
    ReadLink "READLINK"
    Read "READ"
    ReadDir "READDIR"
    ReadDirP "READDIRP"
    StatFs "STATFS"
    GetXattr "GETXATTR"
    Seek "SEEK"
    Open "OPEN"
    Release "RELEASE"
    Create "CREATE"
    MkNod "MKNOD"
    MkDir "MKDIR"
    Symlink "SYMLINK"
    Link "LINK"
    Unlink "UNLINK"
    RmDir "RMDIR"
    Rename "RENAME"
    SetAttr "SETATTR"
    Truncate "TRUNCATE"
    Write "WRITE"
    Fallocate "FALLOCATE"
    Discard "DISCARD"
    ZeroFill "ZEROFILL"
    SetXattr "SETXATTR"
    RemoveXattr "REMOVEXATTR"
    Fsync "FSYNC"
    Lock "LK"
    KeepLocks "KEEPLOCKS"
    Point "POINT"
    Leave "LEAVE"
    Objects "OBJECTS"
}

impl Kind {
    /// That of an operation, and the object that it is about: of a change of names the directory, of a new file the file.
    pub const fn of(fop: &Fop) -> (Self, Gfid) {
        match fop {
            Fop::Lookup { parent, .. } => (Self::Lookup, *parent),
            Fop::GetAttr { gfid } => (Self::Stat, *gfid),
            Fop::ReadLink { gfid } => (Self::ReadLink, *gfid),
            Fop::Read { gfid, .. } => (Self::Read, *gfid),
            Fop::ReadDir { gfid, plus: false, .. } => (Self::ReadDir, *gfid),
            Fop::ReadDir { gfid, .. } => (Self::ReadDirP, *gfid),
            Fop::StatFs => (Self::StatFs, Gfid::ROOT),
            Fop::GetXattr { gfid, .. } | Fop::ListXattr { gfid } | Fop::Project { gfid, .. } => (Self::GetXattr, *gfid),
            Fop::Lseek { gfid, .. } => (Self::Seek, *gfid),
            Fop::Open { gfid, .. } => (Self::Open, *gfid),
            Fop::Release { gfid } => (Self::Release, *gfid),
            Fop::Create { gfid, .. } => (Self::Create, *gfid),
            Fop::MkNod { parent, .. } => (Self::MkNod, *parent),
            Fop::MkDir { parent, .. } => (Self::MkDir, *parent),
            Fop::Symlink { parent, .. } => (Self::Symlink, *parent),
            Fop::Link { parent, .. } => (Self::Link, *parent),
            Fop::Unlink { parent, .. } => (Self::Unlink, *parent),
            Fop::RmDir { parent, .. } => (Self::RmDir, *parent),
            Fop::Rename { parent, .. } => (Self::Rename, *parent),
            Fop::SetAttr { gfid, set } => (if set.size.is_some() { Self::Truncate } else { Self::SetAttr }, *gfid),
            Fop::Write { gfid, .. } | Fop::Append { gfid } => (Self::Write, *gfid),
            Fop::Fallocate { gfid, mode, .. } if *mode & FALLOC_PUNCH_HOLE != 0 => (Self::Discard, *gfid),
            Fop::Fallocate { gfid, mode, .. } if *mode & FALLOC_ZERO_RANGE != 0 => (Self::ZeroFill, *gfid),
            Fop::Fallocate { gfid, .. } => (Self::Fallocate, *gfid),
            Fop::SetXattr { gfid, .. } => (Self::SetXattr, *gfid),
            Fop::RemoveXattr { gfid, .. } => (Self::RemoveXattr, *gfid),
            Fop::Fsync { gfid, .. } => (Self::Fsync, *gfid),
            Fop::Lock { gfid, .. } => (Self::Lock, *gfid),
            Fop::KeepLocks { .. } => (Self::KeepLocks, Gfid::ROOT),
            Fop::Stripe { gfid, op } => (if op.is_query() { Self::Stat } else { Self::SetAttr }, *gfid),
            Fop::Point { parent, .. } => (Self::Point, *parent),
            Fop::Leave { parent, .. } => (Self::Leave, *parent),
            Fop::Objects { .. } | Fop::Changes { .. } | Fop::Inspect { .. } => (Self::Objects, Gfid::ROOT),
        }
    }
}
