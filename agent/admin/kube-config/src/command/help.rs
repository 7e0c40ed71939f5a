//! The headings and the examples in `--help`.

use clap::Command;

use crate::output::table::align_columns;

/// The commands under their headings, in the order of `--help`.
const COMMAND_GROUPS: &[(&str, &[&str])] = &[
    ("Inspect", &["info", "sign-in", "mute", "unmute", "check", "services", "support-bundle"]),
    (
        "Nodes",
        &["enable-master", "enable-worker", "disable-node", "token", "revoke-node", "reboot", "shutdown"],
    ),
    (
        "Applications",
        &["kubeconfig", "certificates", "addons", "enable-addon", "disable-addon", "image", "load"],
    ),
    ("Data", &["volume", "auto-backup", "backup", "restore"]),
    (
        "Cluster",
        &[
            "cluster-address",
            "address-pool",
            "change-ranges",
            "notify",
            "upgrade",
            "rotate-keys",
            "rotate-ca",
        ],
    ),
    ("This machine", &["install", "uninstall", "data-disk", "hardware", "first-boot", "completion"]),
];

/// The help of a command shows the lines that begin with its name.
const EXAMPLES: &str = include_str!("examples.txt");

pub(super) const COMMON_WORDS: &str = "A noun alone shows its state, as in `kube-config volume`. `off` ends a setting, as in `kube-config notify off`.";

pub(super) fn add_help(program: Command) -> Command {
    // clap has only one heading for all commands, so the template has its own list.
    let template = format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{}\nOptions:\n{{options}}\n\n\
         `kube-config COMMAND --help` has the flags of a command, and examples.\n{COMMON_WORDS}",
        format_command_groups(&program)
    );
    let name = program.get_name().to_owned();
    program.help_template(template).mut_subcommands(|command| add_examples(&name, command))
}

fn format_command_groups(program: &Command) -> String {
    let names = COMMAND_GROUPS.iter().flat_map(|(_, names)| *names);
    let rows = names.map(|name| {
        let about = program.find_subcommand(name).and_then(Command::get_about);
        [format!("  {name}"), about.map(ToString::to_string).unwrap_or_default()]
    });
    let mut lines = align_columns(rows).into_iter();
    let groups = COMMAND_GROUPS.iter().map(|(heading, names)| {
        format!("{heading}:\n{}\n", lines.by_ref().take(names.len()).collect::<Vec<_>>().join("\n"))
    });
    groups.collect::<Vec<_>>().join("\n")
}

fn add_examples(parent_path: &str, command: Command) -> Command {
    let path = format!("{parent_path} {}", command.get_name());
    let is_example =
        |line: &&str| line.strip_prefix(&path).is_some_and(|rest| rest.is_empty() || rest.starts_with(' '));
    let examples: Vec<&str> = EXAMPLES.lines().filter(is_example).collect();
    if examples.is_empty() {
        return command;
    }
    command
        .after_help(format!("Examples:\n  {}", examples.join("\n  ")))
        .mut_subcommands(|subcommand| add_examples(&path, subcommand))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::define_program;
    use crate::command::tests::parse;

    fn visible_subcommands(command: &Command) -> impl Iterator<Item = &Command> {
        command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set())
    }

    #[test]
    fn each_command_is_under_one_heading() {
        let (program, help) = (define_program(), parse("kube-config --help").unwrap_err().to_string());
        let first_words = help.lines().filter_map(|line| line.strip_prefix("  ")?.split_whitespace().next());
        let (flags, mut listed): (Vec<_>, Vec<_>) = first_words.partition(|word| word.starts_with('-'));
        let mut defined: Vec<_> = visible_subcommands(&program).map(Command::get_name).collect();
        listed.sort_unstable();
        defined.sort_unstable();
        assert_eq!(listed, defined, "COMMAND_GROUPS is outdated");
        assert!(flags.contains(&"--json") && flags.contains(&"--yes"), "{help}");
    }

    #[test]
    fn each_command_has_an_example() {
        let program = define_program();
        let mut parents = vec![("kube-config".to_owned(), &program)];
        while let Some((parent_path, parent)) = parents.pop() {
            for command in visible_subcommands(parent) {
                let path = format!("{parent_path} {}", command.get_name());
                let help = parse(&format!("{path} --help")).unwrap_err().to_string();
                assert!(help.contains(&format!("Examples:\n  {path}")), "examples.txt lacks `{path}`");
                parents.push((path, command));
            }
        }
    }

    #[test]
    fn each_example_is_accepted() {
        for line in EXAMPLES.lines().filter(|line| !line.is_empty()) {
            let command_line = line.split(['<', '>']).next().unwrap();
            parse(command_line).unwrap_or_else(|error| panic!("{line}: {error}"));
        }
    }
}
