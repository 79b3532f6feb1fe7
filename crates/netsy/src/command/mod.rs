//! The arguments and the output of each command: one file, or one folder for a subject.

mod accept;
mod auth;
pub mod backup;
pub mod certs;
pub mod cluster;
pub mod cluster_args;
mod cluster_move;
pub mod config;
mod config_live;
#[cfg(feature = "crashfs")]
pub mod crashfs;
pub mod dev;
mod dev_log;
mod dev_nodes;
pub mod etcd;
pub mod history;
pub mod inspect;
mod key_reload;
pub mod keys;
mod login;
pub mod member;
mod member_names;
pub mod migrate;
mod node_client;
mod node_connection;
mod output;
mod progress;
mod range_pages;
pub mod recover;
pub mod rehearsal;
pub mod run_node;
mod runtime;
mod secrets;
pub mod server;
mod source;
pub mod status;
mod status_text;
mod systemd;
pub mod terminal;
pub mod tls;
pub mod top;
pub mod ui;
pub mod undo;
pub mod usage;

pub use terminal::say;

/// `netsy failpoints`
pub fn failpoints() -> anyhow::Result<()> {
    netsy_node::failpoint::require_built_in().map_err(anyhow::Error::msg)?;
    terminal::say(&format!("{}\n", netsy_node::failpoint::NAMES.join("\n")))
}

/// `netsy completions`
pub fn completions(shell: clap_complete::Shell, mut cli: clap::Command) -> anyhow::Result<()> {
    // Buffered, because the generator panics if standard output is closed.
    let mut script = vec![];
    clap_complete::generate(shell, &mut cli, "netsy", &mut script);
    terminal::say_verbatim(&String::from_utf8_lossy(&script))
}
