//! Lets all commands understand the same words: `ls` and `list`, `status`, and `off`.
//!
//! The rules follow from the definitions of the commands. A command with `--remove` is a setting, for example.

use std::ffi::OsString;

use clap::Command;

/// Names of commands, each with another name that is accepted.
const ALIASES: [(&str, &str); 3] = [("ls", "list"), ("disable", "off"), ("info", "status")];

/// The commands that show a state if they get no argument, and have neither `ls` nor `--remove`.
const OTHER_NOUNS: [&str; 6] = ["addons", "certificates", "data-disk", "hardware", "mute", "services"];

pub(super) fn add_aliases(parent: Command) -> Command {
    parent.mut_subcommands(|command| {
        let alias = ALIASES.iter().find(|(name, _)| *name == command.get_name()).map(|(_, alias)| *alias);
        add_aliases(command.visible_aliases(alias))
    })
}

/// Replaces the words that cannot be aliases, because the command takes a value in their place: `notify off` becomes
/// `notify --remove`. `args` begins with the program's name.
pub(super) fn replace_synonyms(program: &Command, args: &[OsString]) -> Vec<OsString> {
    let (mut new_args, mut words) = (Vec::new(), Vec::new());
    let mut remaining_args = args.iter();
    new_args.extend(remaining_args.next().cloned());
    while let Some(arg) = remaining_args.next() {
        let Some(word) = arg.to_str() else { return args.to_vec() };
        let flag_name = word.strip_prefix("--").and_then(|flag| flag.split('=').next());
        let Some(global_flag) = flag_name.and_then(|name| find_flag(program, name)) else {
            words.push(word);
            continue;
        };
        new_args.push(arg.clone());
        if global_flag.get_action().takes_values() && !word.contains('=') {
            new_args.extend(remaining_args.next().cloned());
        }
    }
    let Some((name, words)) = words.split_first() else { return args.to_vec() };
    match program.find_subcommand(name).and_then(|command| translate_words(command, words)) {
        Some(new_words) => {
            new_args.push(name.into());
            new_args.extend(new_words.into_iter().map(OsString::from));
            new_args
        }
        None => args.to_vec(),
    }
}

/// Returns what replaces the words after the name of a command, or `None` if they stay.
fn translate_words(command: &Command, words: &[&str]) -> Option<Vec<String>> {
    let use_flag = |name: &str| find_flag(command, name).map(|_| vec![format!("--{name}")]);
    let has_ls = command.find_subcommand("ls").is_some();
    let is_noun =
        has_ls || find_flag(command, "remove").is_some() || OTHER_NOUNS.contains(&command.get_name());
    match words {
        [word] if command.find_subcommand(word).is_some() => None,
        [] | ["status"] if has_ls && command.is_subcommand_required_set() => Some(vec!["ls".to_owned()]),
        ["ls" | "list" | "status"] if is_noun => Some(Vec::new()),
        ["status"] => use_flag("status"),
        ["off" | "disable"] => use_flag("remove"),
        [flag, "off"] => use_flag(&format!("remove-{}", flag.strip_prefix("--")?)),
        [word] => translate_words(command, &[word.strip_suffix("=off")?, "off"]),
        _ => None,
    }
}

fn find_flag<'a>(command: &'a Command, name: &str) -> Option<&'a clap::Arg> {
    command.get_arguments().find(|flag| flag.get_long() == Some(name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::define_program;
    use crate::command::tests::parse;

    /// The commands that act if they get no argument. No synonym may start them.
    const VERBS: &str = "backup change-ranges check complete completion disable-addon disable-node enable-addon \
        enable-master enable-worker first-boot healthy info install kubeconfig load reboot restore revoke-node \
        rotate-ca rotate-keys shutdown sign-in support-bundle token uninstall unmute upgrade";

    fn meaning(words: &str) -> Option<String> {
        parse(&format!("kube-config {words}")).ok().map(|cli| format!("{cli:?}"))
    }

    #[track_caller]
    fn assert_same(words: &str, usual_words: &str) {
        assert_eq!(meaning(words), Some(meaning(usual_words).expect(usual_words)), "{words}");
    }

    #[test]
    fn all_nouns_accept_the_same_words() {
        for command in define_program().get_subcommands() {
            let name = command.get_name();
            if VERBS.split(' ').any(|verb| verb == name) {
                for word in ["ls", "list", "status", "off"] {
                    let with_word = meaning(&format!("{name} {word}"));
                    assert!(with_word.is_none() || with_word != meaning(name), "{name} {word}");
                }
                continue;
            }
            assert_same(&format!("{name} status"), name);
            assert_same(&format!("{name} list"), &format!("{name} ls"));
            if command.find_subcommand("disable").is_some() {
                assert_same(&format!("{name} off"), &format!("{name} disable"));
            }
            if find_flag(command, "remove").is_some() {
                assert_same(&format!("{name} off"), &format!("{name} --remove"));
            }
        }
    }

    #[test]
    fn synonyms_work_among_flags() {
        assert_same("status", "info");
        assert_same("upgrade status", "upgrade --status");
        assert_same("volume --json", "volume ls --json");
        assert_same("--socket off notify --json off", "notify --remove --json --socket off");
        assert_same("--socket=/s image", "image ls --socket /s");
        assert_same("notify --heartbeat off", "notify --remove-heartbeat");
        assert_same("notify --heartbeat=off", "notify --remove-heartbeat");
    }

    #[test]
    fn values_are_not_replaced() {
        for words in
            ["image rm off", "revoke-node off", "backup off", "upgrade --window off", "hardware spi=off"]
        {
            assert!(meaning(words).unwrap().contains("off\""), "{words}");
        }
        assert_ne!(meaning("auto-backup ls"), meaning("auto-backup"));
        assert_eq!(meaning("volume off"), None);
    }
}
