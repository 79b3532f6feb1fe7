//! Groups the commands in `netsy --help` by task. clap has headings for options, but not for subcommands.

/// Headings and their commands, the everyday ones first. A command that is in no group is missing from the help.
const GROUPS: &[(&str, &[&str])] = &[
    ("Run a node", &["dev", "server", "etcd"]),
    ("Watch and manage a cluster", &["status", "top", "usage", "member", "cluster"]),
    ("Find and undo changes", &["history", "diff", "get", "ui", "undelete", "revert"]),
    ("Back up and recover", &["backup", "verify", "restore", "recover"]),
    ("Set up", &["config", "certs", "keys", "completions"]),
    ("Move and examine data", &["migrate", "inspect"]),
];

/// Replaces clap's list of subcommands with the groups.
pub fn grouped(cli: clap::Command) -> clap::Command {
    let header = *cli.get_styles().get_header();
    let literal = *cli.get_styles().get_literal();
    let width = GROUPS.iter().flat_map(|(_, names)| names.iter()).map(|name| name.len()).max().unwrap_or_default();
    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for (heading, names) in GROUPS {
        template += &format!("\n{header}{heading}:{header:#}\n");
        for name in *names {
            let about = cli.find_subcommand(name).and_then(clap::Command::get_about);
            let about = about.map(ToString::to_string).unwrap_or_default();
            template += &format!("  {literal}{name:width$}{literal:#}  {about}\n");
        }
    }
    template += &format!("\n{header}Options:{header:#}\n");
    template += "{options}\n\nRun `netsy help COMMAND` for a command's options.";
    cli.help_template(template)
}

#[cfg(test)]
mod tests {
    use super::{GROUPS, grouped};
    use crate::Cli;
    use clap::CommandFactory;

    #[test]
    fn every_visible_command_is_in_exactly_one_group() {
        let cli = Cli::command();
        let visible = cli.get_subcommands().filter(|command| !command.is_hide_set());
        let mut commands: Vec<&str> = visible.map(clap::Command::get_name).collect();
        let mut listed: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        commands.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, commands);
    }

    #[test]
    fn the_help_lists_a_command_once_under_its_heading() {
        let help = grouped(Cli::command()).render_help().to_string();
        assert!(help.contains("\nRun a node:\n  dev          Start a local"), "{help}");
        assert_eq!(help.matches("\n  undelete ").count(), 1, "{help}");
        assert!(help.contains("--version"), "{help}");
    }
}
