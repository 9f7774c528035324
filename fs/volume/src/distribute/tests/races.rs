//! Another mount acts between two requests of an operation.

use super::groups::{Client, Life, Servers};
use super::tree::{Op, act, walk};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Fop, RENAME_EXCHANGE, RENAME_NOREPLACE};
use brickraft_vocabulary::steps::Outcome;
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::volume::{Through, Volume};
use std::sync::{Arc, Once};

/// A group's client that shows each operation to a function first.
struct Observed(Client, Arc<dyn Fn(&Fop) + Send + Sync>);

impl Translator for Observed {
    fn call_through_as(&self, caller: &Caller, fop: &Fop, payload: &[u8], through: Through) -> Outcome {
        self.1(fop);
        self.0.call_through_as(caller, fop, payload, through)
    }
}

#[test]
fn a_rename_that_another_mount_makes_between_the_lookups_fails() {
    for flags in [0, RENAME_NOREPLACE, RENAME_EXCHANGE] {
        let servers = Servers::new(2);
        let winner = servers.mount();
        for op in [Op::Mkdir("/new".into()), Op::Mkdir("/taken".into()), Op::Create("/new/job".into())] {
            act(&winner.volume, &op).expect("made");
        }
        let [from, to] = ["/new", "/taken"].map(|path| walk(&winner.volume, path).expect("there").gfid);
        let once = Once::new();
        let overtake: Arc<dyn Fn(&Fop) + Send + Sync> = Arc::new(move |fop| {
            if matches!(fop, Fop::Lookup { parent, name } if *parent == to && name == "job") {
                once.call_once(|| act(&winner.volume, &Op::Rename("/new/job".into(), "/taken/job".into(), 0)).expect("the first rename"));
            }
        });
        let (groups, life) = (servers.clone(), Life::new());
        let loser = servers.spread(move |number| Observed(groups.client(number, &life), Arc::clone(&overtake)));
        let rename = Fop::Rename { parent: from, name: "job".into(), new_parent: to, new_name: "job".into(), flags };
        assert_eq!(loser.call(&rename, &[]).map(drop), Err(Errno::ENOENT), "flags {flags}");
    }
}
