//! Gives objects that have lost their names new ones in `/lost+found`.

use super::Namespace;
use crate::distribute::CHANGED;
use crate::distribute::pointers::{At, Pointer};
use crate::distribute::transactions::commit::Plan;
use brickraft_driver as driver;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, FileKind, Fop, Gfid};
use brickraft_vocabulary::intent::{Holder, Slot, Transaction, UNCACHED};
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::volume::Through;
use bytes::Bytes;

/// Names that are tried for the directory, if users have files called `lost+found` and so on.
const NAMES_MAX: usize = 100;

impl<V: Translator> Namespace<V> {
    /// Gives the object with the name `link` in `FAR` a name in `/lost+found`. False: it has one by now, or is gone.
    pub(crate) fn adopt(&self, caller: &Caller, object: Gfid, kind: FileKind, link: &Bytes) -> Result<bool, Errno> {
        let (dir, is_dir) = (self.lost_and_found(caller, Gfid::ROOT)?, kind == FileKind::Dir);
        self.transactions.retry(caller, || {
            if self.router.holder(caller, object, (Gfid::FAR, link.clone()), UNCACHED)? != Some(object)
                || self.pointers.has_pointer(caller, link, kind)?
            {
                return Ok(false);
            }
            let (id, mut name, mut number) = (Transaction(driver::random()), Bytes::from(object.to_string()), 0);
            // A file may have lost several names.
            while self.look_for(caller, At { parent: dir, name: &name })?.is_some() {
                number += 1;
                name = format!("{object}.{number}").into();
            }
            let new = Pointer::in_dir(dir, id.gfid(dir.bucket(), 0x80), object, kind);
            let holder = Some(Holder { gfid: object, is_dir, next: new.link_by(dir) });
            let slots = vec![
                Slot { parent: dir, name, holder: None, staged: Some(new.own) },
                Slot { parent: Gfid::FAR, name: link.clone(), holder, staged: None },
            ];
            let is_orphan = |_| if self.pointers.has_pointer(caller, link, kind)? { Err(CHANGED) } else { Ok(()) };
            self.transactions.transact(caller, Plan { id, slots, staged: vec![new] }, Some(is_orphan))?;
            tracing::warn!(%object, "an object without a name was moved to lost+found");
            Ok(true)
        })
    }

    /// Finds or creates the directory in `top`.
    pub(crate) fn lost_and_found(&self, caller: &Caller, top: Gfid) -> Result<Gfid, Errno> {
        for number in 0..NAMES_MAX {
            let (parent, name) = (top, Bytes::from(if number == 0 { "lost+found".into() } else { format!("lost+found.{number}") }));
            let gfid = Gfid::in_bucket(Gfid::directory_bucket(parent, &name), driver::random());
            let at = At { parent, name: &name };
            if self.look_for(caller, at)?.is_none() {
                let mkdir = Fop::MkDir { parent, name: name.clone(), gfid, mode: 0o700, uid: 0, gid: 0 };
                let made = if self.router.is_plain() {
                    self.router.ask(caller, parent, &mkdir).map(drop)
                } else {
                    self.create(caller, at, &mkdir, Through::default()).map(drop)
                };
                match made {
                    Ok(()) | Err(Errno::EEXIST) => {}
                    Err(e) => return Err(e),
                }
            }
            if let Some(dir) = self.look_for(caller, at)?.filter(|found| found.is_dir()) {
                return Ok(dir.attr.gfid);
            }
        }
        Err(Errno::EEXIST)
    }
}
