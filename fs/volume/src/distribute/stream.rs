//! Lists a directory in constant memory, for passes that can repeat their work.

use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{DirEntry, Errno, Gfid};
use brickraft_vocabulary::listing::Cursor;
use brickraft_vocabulary::translator::Translator;

/// As [`brickraft_vocabulary::listing::pages_as`], but it remembers no names. So it fails with `EAGAIN` if another brick takes over.
pub(crate) fn stream<T: Translator + ?Sized>(
    volume: &T,
    caller: &Caller,
    dir: Gfid,
    plus: bool,
) -> impl Iterator<Item = Result<Vec<DirEntry>, Errno>> {
    let mut position = Some((volume.order_of(dir), 0));
    std::iter::from_fn(move || {
        let (order, cookie) = position.take()?;
        let mut cursor = Cursor::new(order);
        cursor.seek(cookie);
        Some(cursor.page_as(volume, caller, dir, plus).and_then(|(entries, is_last)| {
            if cookie != 0 && cursor.order() != order {
                return Err(Errno::EAGAIN);
            }
            position = entries.last().filter(|_| !is_last).map(|last| (cursor.order(), last.cookie));
            Ok(entries)
        }))
    })
}
