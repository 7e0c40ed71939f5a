//! Shell completion. The scripts for the shells are small: they call `kube-config complete` with the words before the
//! cursor, and it derives from the definitions of the commands what can follow.
//!
//! This is a small part of what the crate `clap_complete` does, so it is not used.
//!
//! Packages and card images contain the same scripts.

use clap::builder::StyledStr;
use clap::{Arg, Command, ValueEnum, ValueHint};

/// Printed instead of suggestions where a file name can follow.
const FILES: &str = ":files";

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Shell {
    Bash,
    Zsh,
    Fish,
}

macro_rules! shared_file {
    ($path:literal) => {
        include_str!(concat!(
            "../../../../../image-builder/layers/bramble/recipes/agent/files/root/usr/share/",
            $path
        ))
    };
}

impl Shell {
    pub(crate) fn script(self) -> &'static str {
        match self {
            Self::Bash => shared_file!("bash-completion/completions/kube-config"),
            Self::Zsh => shared_file!("zsh/vendor-completions/_kube-config"),
            Self::Fish => shared_file!("fish/vendor_completions.d/kube-config.fish"),
        }
    }
}

/// Returns what can replace the last word, each with a description after a tab. `program` has to be built, so that its
/// commands have the global flags.
pub(crate) fn suggest(program: &Command, words: &[String]) -> Vec<String> {
    let (current, previous) = words.split_last().map_or(("", words), |(last, rest)| (last.as_str(), rest));
    let (mut command, mut positionals, mut open_flag) = (program, 0, None::<&Arg>);
    // bash splits `--wait=60` into three words.
    for word in previous.iter().filter(|word| *word != "=") {
        if open_flag.take().is_some() {
            continue;
        }
        if let Some(name) = word.strip_prefix("--") {
            let flag = command.get_arguments().find(|flag| flag.get_long() == Some(name));
            open_flag = flag.filter(|flag| flag.get_action().takes_values());
        } else if let Some(subcommand) = command.find_subcommand(word) {
            command = subcommand;
        } else {
            positionals += 1;
        }
    }
    if let Some(flag) = open_flag {
        return suggest_values(flag, current);
    }
    if current.starts_with('-') {
        let is_new = |flag: &&Arg| !previous.iter().any(|word| word.strip_prefix("--") == flag.get_long());
        let flags = command.get_arguments().filter(|flag| !flag.is_hide_set()).filter(is_new);
        return flags
            .filter_map(|flag| Some((format!("--{}", flag.get_long()?), flag.get_help())))
            .filter(|(name, _)| name.starts_with(current))
            .map(|(name, help)| format_suggestion(&name, help))
            .collect();
    }
    if command.has_subcommands() {
        let subcommands = command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set());
        return subcommands
            .filter_map(|subcommand| {
                let mut names = [subcommand.get_name()].into_iter().chain(subcommand.get_visible_aliases());
                Some(format_suggestion(names.find(|name| name.starts_with(current))?, subcommand.get_about()))
            })
            .collect();
    }
    // The last argument of a command may take several values.
    let argument = command.get_positionals().nth(positionals).or_else(|| command.get_positionals().last());
    argument.map(|argument| suggest_values(argument, current)).unwrap_or_default()
}

fn suggest_values(argument: &Arg, current: &str) -> Vec<String> {
    if matches!(argument.get_value_hint(), ValueHint::AnyPath | ValueHint::FilePath) {
        return vec![FILES.to_owned()];
    }
    let values = argument.get_possible_values();
    let values = values.iter().filter(|value| value.get_name().starts_with(current));
    values.map(|value| format_suggestion(value.get_name(), value.get_help())).collect()
}

fn format_suggestion(word: &str, description: Option<&StyledStr>) -> String {
    match description {
        Some(description) => format!("{word}\t{description}"),
        None => word.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;
    use std::path::PathBuf;

    use clap::ArgAction;

    use super::*;

    fn program() -> Command {
        let flag = |name: &'static str| Arg::new(name).long(name).action(ArgAction::SetTrue);
        let wait = Arg::new("wait").long("wait").value_name("SECONDS");
        let shell = Arg::new("shell").value_parser(clap::value_parser!(Shell));
        let archives =
            Arg::new("archives").action(ArgAction::Append).value_parser(clap::value_parser!(PathBuf));
        let mut program = Command::new("kube-config")
            .arg(flag("json").global(true).help("Print JSON"))
            .subcommand(
                Command::new("enable-master").about("Make this node the first").arg(wait).arg(flag("force")),
            )
            .subcommand(Command::new("enable-worker"))
            .subcommand(Command::new("secret").hide(true))
            .subcommand(Command::new("load").visible_alias("import").arg(archives))
            .subcommand(Command::new("completion").arg(shell));
        program.build();
        program
    }

    fn complete(line: &str) -> Vec<String> {
        suggest(&program(), &line.split(' ').map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn commands_flags_and_values_are_suggested() {
        assert_eq!(complete("enable-"), ["enable-master\tMake this node the first", "enable-worker"]);
        assert_eq!(complete("im"), ["import"]);
        assert_eq!(complete("se"), [""; 0]);
        assert_eq!(complete("enable-master --f"), ["--force"]);
        assert_eq!(complete("enable-worker --j"), ["--json\tPrint JSON"]);
        assert_eq!(complete("--json enable-worker --j"), [""; 0], "it is given already");
        assert_eq!(complete("completion "), ["bash", "zsh", "fish"]);
        assert_eq!(complete("load a.tar "), [FILES]);
        // What follows is the value of the flag.
        assert_eq!(complete("enable-master --wait "), [""; 0]);
        assert_eq!(complete("enable-master --wait = 60 --f"), ["--force"]);
    }

    #[test]
    fn bash_uses_the_suggestions() {
        let directory = tempfile::tempdir().unwrap();
        let program = directory.path().join("kube-config");
        let answer = "#!/bin/sh\n[ \"$*\" = 'complete -- enable-' ] && printf 'enable-master\\tCreate\\nenable-worker\\n'\n";
        std::fs::write(&program, answer).unwrap();
        std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
        let words = format!("COMP_WORDS=({} enable-) COMP_CWORD=1", program.display());
        let script = format!("{}\n{words}\n_kube_config\necho \"${{COMPREPLY[*]}}\"", Shell::Bash.script());
        let output = std::process::Command::new("bash").args(["-c", &script]).output().unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stdout), "enable-master enable-worker\n", "{output:?}");
    }
}
