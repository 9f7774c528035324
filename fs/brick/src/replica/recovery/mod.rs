//! Makes copies equal again after a failover, an outage or a restore.

mod change_log;
pub mod checkpoint;
mod full_heal;
mod heal_calls;
pub mod heal_server;
pub mod heal_session;
pub mod history;
pub mod join;
pub mod journal;
pub mod lineage;
mod missed;
pub mod orphans;
pub mod outsider;
pub mod recent;
pub mod restart;
pub mod takeover;
