//! `luna completions SHELL`: prints a shell completion script, from the definitions in [`crate::cli`].

use crate::cli::Cli;
use clap::CommandFactory;
use clap_complete::Shell;

/// Runs the command.
pub fn run(shell: Shell) {
    let all = Cli::command();
    // the generators would also offer hidden commands
    let shown = all.get_subcommands().filter(|command| !command.is_hide_set()).cloned();
    let mut luna = clap::Command::new("luna").version(env!("CARGO_PKG_VERSION")).subcommands(shown);
    clap_complete::generate(shell, &mut luna, "luna", &mut std::io::stdout());
}
