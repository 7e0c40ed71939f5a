//! Shell completion. The scripts for the shells are small: they call `kube-config complete` with the words before the
//! cursor, and `clap_complete` derives from the definitions of the commands what can follow.
//!
//! Packages and card images contain the same scripts.

mod names;

use std::ffi::{OsStr, OsString};
use std::path::Path;

use clap::{Arg, Command, ValueEnum, ValueHint};
use clap_complete::engine::{ArgValueCompleter, CompletionCandidate, complete};

use self::names::NameKind;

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

/// Returns what can replace the last word, each with a description after a tab.
pub(crate) async fn suggest(program: Command, words: &[String], socket: &Path) -> Vec<String> {
    let (mut suggestions, last_word) = (Vec::new(), words.last().filter(|word| *word != "="));
    for line in suggest_with_placeholders(program, words) {
        // The flag is the first part of `--node=:node`.
        let placeholder = line.split_once(':');
        match placeholder.and_then(|(flag, kind)| Some((flag, NameKind::from_str(kind, false).ok()?))) {
            Some((flag, kind)) => suggestions.extend(select_names(
                &kind.list_names(socket).await,
                flag,
                last_word.map_or("", String::as_str),
            )),
            None => suggestions.push(line),
        }
    }
    suggestions
}

fn select_names(names: &[String], flag: &str, typed_word: &str) -> Vec<String> {
    let select = |name: &String| {
        // Commands accept a claim of the namespace `default` without that namespace.
        let spellings = [name.as_str()].into_iter().chain(name.strip_prefix("default/"));
        spellings.map(|name| format!("{flag}{name}")).find(|word| word.starts_with(typed_word))
    };
    names.iter().filter_map(select).collect()
}

/// A placeholder is [`FILES`], or a colon and a [`NameKind`].
fn suggest_with_placeholders(program: Command, words: &[String]) -> Vec<String> {
    // bash splits `--wait=60` into three words, and `--wait=` into two.
    let mut words = Vec::from_iter(["kube-config"].into_iter().chain(words.iter().map(String::as_str)));
    if words.ends_with(&["="]) {
        words.push("");
    }
    words.retain(|word| *word != "=");
    let (index, arguments) = (words.len() - 1, words.iter().map(OsString::from).collect());
    let candidates = complete(&mut add_placeholders(program), arguments, index, None).unwrap_or_default();
    let suggestions = candidates.iter().filter_map(|candidate| {
        let word = candidate.get_value().to_str()?;
        let is_flag = words[index].starts_with('-');
        let is_unwanted = match word.starts_with('-') {
            true => !is_flag || words[..index].contains(&word) || word.ends_with(FILES),
            false => is_flag,
        };
        let description = candidate.get_help().map(|help| format!("\t{help}")).unwrap_or_default();
        (!is_unwanted && !candidate.is_hide_set()).then(|| format!("{word}{description}"))
    });
    suggestions.collect()
}

fn add_placeholders(command: Command) -> Command {
    let name = command.get_name().to_owned();
    let add_placeholder = |argument: Arg| {
        let kind = NameKind::of_argument(&name, argument.get_id().as_str());
        let placeholder = match (kind.and_then(|kind| kind.to_possible_value()), argument.get_value_hint()) {
            (Some(kind), _) => format!(":{}", kind.get_name()),
            (None, ValueHint::AnyPath | ValueHint::FilePath) => FILES.to_owned(),
            (None, _) => return argument,
        };
        argument.add(ArgValueCompleter::new(move |_: &OsStr| vec![CompletionCandidate::new(&placeholder)]))
    };
    command.mut_args(add_placeholder).mut_subcommands(add_placeholders)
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
        let archives = Arg::new("archives").num_args(1..).value_parser(clap::value_parser!(PathBuf));
        let index = Arg::new("index").long("index").value_parser(clap::value_parser!(PathBuf));
        Command::new("kube-config")
            .arg(flag("json").global(true).help("Print JSON"))
            .subcommand(
                Command::new("enable-master").about("Make this node the first").arg(wait).arg(flag("force")),
            )
            .subcommand(Command::new("enable-worker"))
            .subcommand(Command::new("secret").hide(true))
            .subcommand(Command::new("load").visible_alias("import").arg(archives).arg(index))
            .subcommand(Command::new("completion").arg(shell))
    }

    fn complete_line(line: &str) -> Vec<String> {
        suggest_with_placeholders(program(), &line.split(' ').map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn commands_flags_and_values_are_suggested() {
        assert_eq!(complete_line("enable-"), ["enable-master\tMake this node the first", "enable-worker"]);
        assert_eq!(complete_line("im"), ["import"]);
        assert_eq!(complete_line("se"), [""; 0]);
        assert_eq!(complete_line("enable-master --f"), ["--force"]);
        assert_eq!(complete_line("enable-worker --j"), ["--json\tPrint JSON"]);
        assert_eq!(complete_line("--json enable-worker --j"), [""; 0], "it is given already");
        assert_eq!(complete_line("completion "), ["bash", "zsh", "fish"]);
        assert_eq!(complete_line("load a.tar "), [FILES]);
        assert_eq!(complete_line("load --j"), ["--json\tPrint JSON"]);
        assert_eq!(complete_line("load --index ="), [FILES]);
        assert_eq!(complete_line("load --index="), [""; 0]);
        // What follows is the value of the flag.
        assert_eq!(complete_line("enable-master --wait "), [""; 0]);
        assert_eq!(complete_line("enable-master --wait = 60 --f"), ["--force"]);
    }

    #[test]
    fn names_are_selected_by_the_typed_word() {
        let names = ["default/db", "shop/db"].map(str::to_owned);
        assert_eq!(select_names(&names, "", ""), names);
        assert_eq!(select_names(&names, "", "db"), ["db"]);
        assert_eq!(select_names(&names, "--claim=", "--claim=s"), ["--claim=shop/db"]);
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
