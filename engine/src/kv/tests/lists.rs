//! Lists that are read in pages.

use super::crash::{CHECKSUMS, HISTORY, LossyDisk, TABLES};
use super::*;

#[test]
fn each_page_has_the_exact_count_and_only_the_first_walks_the_range() {
    const KEYS: u64 = 4000;
    let disk = LossyDisk::default();
    // Without a cache, the bytes that are read show what is walked.
    let store = Store::with_backends(disk.file(TABLES), disk.file(CHECKSUMS), disk.file(HISTORY), 0).unwrap();
    (0..KEYS).for_each(|i| drop(run(&store, put(&format!("key-{i:04}"), &"v".repeat(100)))));
    store.checkpoint().unwrap();
    let (mut request, mut costs) = (RangeRequest { limit: 100, ..all() }, Vec::new());
    for page in 0..KEYS / 100 {
        let before = disk.lock().bytes_read;
        let (found, revision) = store.range(U, &request).unwrap();
        costs.push(disk.lock().bytes_read - before);
        assert_eq!((found.count, found.kvs.len(), found.more), (KEYS - page * 100, 100, page + 1 < KEYS / 100));
        request.key = [&found.kvs[99].key[..], &[0]].concat().into();
        request.revision = if page == 0 { revision } else { request.revision };
        // Other revisions and other ends have their own counts.
        run(&store, put(&format!("later-{page}"), "v"));
        assert_eq!(read(&store, &RangeRequest { revision: Revision(0), ..request.clone() }).count, found.count - 100 + page + 1);
        assert_eq!(read(&store, &RangeRequest { range_end: b("key-"), ..request.clone() }).count, 0);
    }
    assert!(costs[1..].iter().all(|cost| cost * 5 < costs[0]), "{costs:?}");
}
