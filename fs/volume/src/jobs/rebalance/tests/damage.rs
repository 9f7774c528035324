//! A disk that loses an index entry while its file is copied. The next lookup restores the entry, so the file is missing only once.

use super::*;
use std::sync::Arc;
use std::sync::atomic::AtomicI64;

/// A group's client. The read that counts the number down to 0 finds no file.
struct MissesOnce(Client, Arc<AtomicI64>);

impl brickraft_vocabulary::translator::Translator for MissesOnce {
    fn call_through_as(&self, _: &Caller, fop: &Fop, payload: &[u8], through: Through) -> Outcome {
        if matches!(fop, Fop::Read { .. }) && self.1.fetch_sub(1, Ordering::Relaxed) == 1 {
            return Err(Errno::ENOENT);
        }
        self.0.call_late(fop, payload, None, through.fence)
    }
}

#[test]
fn a_file_that_the_source_does_not_find_is_never_replaced_by_an_empty_copy() {
    for is_emptied in [false, true] {
        for read in 1.. {
            let (servers, model) = with_heavy(0, 1);
            servers.grow();
            begin(&servers, if is_emptied { vec![0] } else { Vec::new() });
            let (life, reads) = (Life::new(), Arc::new(AtomicI64::new(read)));
            let open = |number| MissesOnce(servers.client(number, &life), Arc::clone(&reads));
            if Mover::new(&Book(&servers.record, Cell::new(u64::MAX)), life.hold, &open).run().is_err() {
                go_on(&servers, u64::MAX).expect("the next mover ends it");
            }
            assert_eq!(dump(&servers.mount().volume), dump(&model.single()), "{is_emptied}, read {read}");
            if reads.load(Ordering::Relaxed) > 0 {
                assert!(read > 5, "nothing was copied");
                break;
            }
        }
    }
}
