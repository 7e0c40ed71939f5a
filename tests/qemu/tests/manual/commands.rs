//! Finds the programs that a text tells the user to run on a card. CONTRIBUTING.md has the rules, under "Commands in the
//! manual".

use std::sync::LazyLock;

use regex::Regex;

/// Most inline code is no command, so only inline code that begins with one of these programs is checked.
const INLINE_PROGRAMS: &str = "apt apt-get awk cat chattr curl df dig dmesg du e2fsck ethtool fdisk getent grep gzip \
    hostnamectl htop hwclock ip iptables journalctl jq kube-config kubectl lsblk lsof lspci lsusb man modinfo modprobe nano \
    nc netstat nft nmcli nslookup parted ping ps raspi-config resolvectl rsync smartctl ss sudo systemctl tar tcpdump \
    timedatectl traceroute tune2fs ufw vcgencmd vi vim wg wget";

static INLINE_CODE: LazyLock<Regex> = LazyLock::new(|| compile("`([^`]+)`"));
/// A paragraph with these words is not about a card.
static OTHER_SYSTEM: LazyLock<Regex> = LazyLock::new(|| {
    compile(r"(?i)your\s+(computer|desktop)|\bPC\b|\bpackage\b|Raspberry\s+Pi\s+OS|cargo\s+install|\bufw\b")
});
/// The programs of the repository never run on a card.
static REPOSITORY_PROGRAM: LazyLock<Regex> =
    LazyLock::new(|| compile(r"^(sudo |\w+=\S+ +)*(hack/|target/|image-builder |cargo )"));
static PROMPT: LazyLock<Regex> = LazyLock::new(|| compile(r"^\w*[#$] "));
/// Output begins with a capital letter, a symbol, or a word with a colon.
static COMMAND_START: LazyLock<Regex> = LazyLock::new(|| compile(r"^(\w*[#$] |\w+=|[a-z~./][\w./~-]*( |$))"));
static SSH_COMMAND: LazyLock<Regex> = LazyLock::new(|| compile(r"\bssh (?:-t )?root@\S+ +'?([^|']*)"));
static QUOTED_TEXT_OR_COMMENT: LazyLock<Regex> = LazyLock::new(|| compile(r#"'[^']*'|"[^"]*"|(^| )#.*"#));
static COMMAND_SEPARATOR: LazyLock<Regex> = LazyLock::new(|| compile(r"[|;]|&&|[$<]\("));
static TAR_WITH_GZIP: LazyLock<Regex> = LazyLock::new(|| compile(r"^\s*tar .*\B-[a-zA-Z]*z"));

fn compile(pattern: &str) -> Regex {
    Regex::new(pattern).unwrap_or_else(|error| panic!("{error}"))
}

/// Returns the programs of a Markdown page, each with the number of its line or of its paragraph's first line.
pub fn programs_in_page(page: &str) -> Vec<(usize, String)> {
    let mut programs = Vec::new();
    let mut lines = (1..).zip(page.lines().map(str::trim)).peekable();
    while let Some((number, line)) = lines.next() {
        if let Some(language) = line.strip_prefix("```") {
            let block: Vec<_> = lines.by_ref().take_while(|(_, line)| *line != "```").collect();
            let begins_with_command = block.first().is_some_and(|(_, line)| COMMAND_START.is_match(line));
            if ["sh", "bash", "console"].contains(&language) || language.is_empty() && begins_with_command {
                programs.extend(programs_in_block(&block));
            }
        } else if !line.is_empty() {
            // Each row of a table and each item of a list is a paragraph.
            let continues = |(_, line): &(usize, &str)| {
                !line.is_empty() && !["```", "|", "* "].iter().any(|start| line.starts_with(start))
            };
            let mut paragraph = line.to_owned();
            while let Some((_, line)) = lines.next_if(continues) {
                paragraph = format!("{paragraph} {line}");
            }
            programs.extend(programs_in_paragraph(&paragraph).into_iter().map(|program| (number, program)));
        }
    }
    programs
}

/// Returns the programs that the strings of a Rust file name in backticks, with the numbers of their lines.
pub fn programs_in_messages(source: &str) -> Vec<(usize, String)> {
    let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    (1..)
        .zip(code.lines())
        .filter(|(_, line)| !line.trim_start().starts_with("//"))
        .flat_map(|(number, line)| {
            programs_in_paragraph(line).into_iter().map(move |program| (number, program))
        })
        .collect()
}

fn programs_in_paragraph(paragraph: &str) -> Vec<String> {
    let is_for_card = !OTHER_SYSTEM.is_match(paragraph);
    let is_command = |code: &&str| {
        let first_word = code.split(' ').next().unwrap_or_default();
        let is_known = INLINE_PROGRAMS.split_whitespace().any(|program| program == first_word);
        // Without a command after it, `sudo` is only a name.
        first_word == "ssh" || is_known && *code != "sudo"
    };
    INLINE_CODE
        .find_iter(paragraph)
        .map(|code| code.as_str().trim_matches('`'))
        .filter(is_command)
        .flat_map(|command| programs_on_card(command, is_for_card))
        .collect()
}

fn programs_in_block(block: &[(usize, &str)]) -> Vec<(usize, String)> {
    let has_prompts = block.iter().any(|(_, line)| PROMPT.is_match(line) && !is_comment(line));
    let (mut programs, mut is_for_card) = (Vec::new(), true);
    let mut lines = block.iter().copied();
    while let Some((number, line)) = lines.next() {
        if line.starts_with("# On ") {
            is_for_card = ["# On a node", "# On the master"].iter().any(|start| line.starts_with(start))
                && !OTHER_SYSTEM.is_match(line);
        }
        if is_comment(line) || has_prompts && !PROMPT.is_match(line) {
            continue;
        }
        let mut command = PROMPT.replace(line, "").into_owned();
        while command.ends_with('\\') {
            command.pop();
            command.extend(lines.next().map(|(_, line)| line));
        }
        if let Some((_, delimiter)) = command.split_once("<<") {
            lines.find(|(_, line)| *line == delimiter.trim_matches(['\'', ' ']));
        }
        programs.extend(programs_on_card(&command, is_for_card).into_iter().map(|program| (number, program)));
    }
    programs
}

/// A comment begins with a capital letter, unlike a command after root's prompt.
fn is_comment(line: &str) -> bool {
    line.strip_prefix("# ").is_some_and(|text| text.starts_with(char::is_uppercase))
}

/// Of a line with `ssh`, only the remote command runs on a card.
fn programs_on_card(line: &str, is_for_card: bool) -> Vec<String> {
    if let Some(remote) = SSH_COMMAND.captures(line) {
        programs_in_command_line(&remote[1])
    } else if is_for_card && !line.starts_with("ssh") && !REPOSITORY_PROGRAM.is_match(line) {
        programs_in_command_line(line)
    } else {
        Vec::new()
    }
}

fn programs_in_command_line(line: &str) -> Vec<String> {
    let line = QUOTED_TEXT_OR_COMMENT.replace_all(line, "");
    let mut programs = Vec::new();
    for command in COMMAND_SEPARATOR.split(&line) {
        for word in command.split_whitespace().filter(|word| !word.contains('=') && !word.starts_with('-')) {
            programs.push(word.trim_end_matches(')').to_owned());
            // These programs run their first argument.
            if !["sudo", "xargs"].contains(&word) {
                break;
            }
        }
        if TAR_WITH_GZIP.is_match(command) {
            programs.push("gzip".to_owned());
        }
    }
    programs
}

#[test]
fn commands_are_for_a_card_unless_the_page_says_otherwise() {
    for (page, expected) in [
        ("```sh\nsudo nft list ruleset | less   # a | b\n```", "sudo nft less"),
        ("```\nkey=$(kubectl get -o 'a|b' \\\n  secret | base64 -d) && curl x\n```", "kubectl base64 curl"),
        ("```\ntar -xzOf a\ntar --numeric-owner -xf a-z\n```", "tar gzip tar"),
        ("```sh\n# On your computer:\ndocker push a\n# On a node:\nlsusb\n```", "lsusb"),
        ("```sh\n# On a node with the package:\nsudo apt remove bramble\n```", ""),
        ("```sh\nsudo hack/up\ndocker save a | ssh root@node1.local jq . | tee b\n```", "jq"),
        ("```\n# cat >a <<END\nkind: Pod\nEND\nnode1# dig a\nsome output\n```", "cat dig"),
        ("```\nerror: a\n```\n```text\nsome output\n```\n```toml\na = 1\n```", ""),
        ("Run `lsusb` or `curl\nhttp://a`, and set `role = 1`.", "lsusb curl"),
        ("With the package, run `sudo nft`.\n\n| `wget a` |\n| `curl a` on your computer |", "wget"),
    ] {
        let programs: Vec<_> = programs_in_page(page).into_iter().map(|(_, program)| program).collect();
        assert_eq!(programs.join(" "), expected, "{page}");
    }
    let source = "/// Like `nft list`.\nbail!(\"try `curl {url}`\");\n";
    assert_eq!(programs_in_messages(source), [(2, "curl".to_owned())]);
}
