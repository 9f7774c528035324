//! Bricks, a store of configurations, a network and clients in one thread, from one seed.

mod check;
mod client;
mod cold;
mod heals;
mod joining;
mod limits;
mod locks;
mod moves;
mod quorum;
mod recipes;
mod regrouped;
mod rejoin;
mod restarts;
mod restored;
mod resumed;
mod seeds;
mod slow_links;
mod transfers;
mod usage;
mod used_names;
mod world;
