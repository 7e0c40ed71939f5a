//! Generates the manual page of a program from its command line. Debian packages and card images contain the pages.

use std::io;

use clap::Command;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};

use crate::configuration_docs::format_argument;

const MANUAL_DIRECTORY: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../image-builder/layers/bramble/recipes/agent/files/root/usr/share/man"
);

/// Checks that the manual page of a program matches its command line. If `BRAMBLE_WRITE_DOCS` is set, it writes the page
/// first. `other_sections` are the titles and texts of sections that follow the commands.
#[track_caller]
pub fn assert_current(program: &Command, section: u8, other_sections: &[(&str, &str)]) {
    let path = format!("{MANUAL_DIRECTORY}/man{section}/{}.{section}", program.get_name());
    let page = render_page(program, section, other_sections);
    if std::env::var_os("BRAMBLE_WRITE_DOCS").is_some() {
        std::fs::write(&path, &page).expect("the manual page can be written");
    }
    let current_page = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(current_page == page, "{path} is outdated: run the tests once with BRAMBLE_WRITE_DOCS=1");
}

/// `clap_mangen` would write a page for each command. Here, the commands are parts of the program's page.
fn render_page(program: &Command, section: u8, other_sections: &[(&str, &str)]) -> String {
    let mut program = program.clone().disable_help_subcommand(true);
    program.build();
    let title = program.get_name().to_uppercase();
    // The date is a character without width, because an empty argument would be left out.
    let manual =
        Man::new(program.clone()).title(title).section(section.to_string()).date(r"\&").source("Bramble");
    let mut page = Roff::new().render();
    for render in [
        Man::render_title,
        Man::render_name_section,
        Man::render_synopsis_section,
        Man::render_options_section,
    ] {
        page += &render_part(&manual, render);
    }
    page += ".SH COMMANDS\n";
    page += &render_commands(program.get_name(), &program);
    for (title, text) in other_sections {
        page += &Roff::new().control("SH", [*title]).text([roman(*text)]).to_roff();
    }
    page
}

fn render_commands(parent_path: &str, parent: &Command) -> String {
    let mut page = String::new();
    for command in parent.get_subcommands().filter(|command| !command.is_hide_set()) {
        let path = format!("{parent_path} {}", command.get_name());
        let positionals: String =
            command.get_positionals().map(|argument| format!(" {}", format_argument(argument))).collect();
        let usage = format!("{path}{positionals}");
        // Without arguments, this macro takes the next line as the heading.
        page += &Roff::new().control("SS", []).text([roman(usage)]).to_roff();
        let manual = Man::new(command.clone().mut_args(|argument| {
            let is_hidden = argument.is_hide_set() || argument.is_global_set() || argument.get_id() == "help";
            argument.hide(is_hidden)
        }));
        for render in [Man::render_description_section, Man::render_options_section] {
            // The first line is the heading of a section.
            if let Some((_, text)) = render_part(&manual, render).split_once('\n') {
                page += ".PP\n";
                page += text;
            }
        }
        if command.has_subcommands() {
            page += &render_commands(&path, command);
        } else if let Some(examples) = command.get_after_help() {
            let text = Roff::new().text([roman(examples.to_string())]).to_roff();
            page += &format!(".PP\n.nf\n{text}.fi\n");
        }
    }
    page
}

/// Returns a part without the definitions that `clap_mangen` writes before each of them.
fn render_part(manual: &Man, render: fn(&Man, &mut dyn io::Write) -> io::Result<()>) -> String {
    let mut part = Vec::new();
    render(manual, &mut part).expect("writing to memory succeeds");
    String::from_utf8_lossy(&part).replacen(&Roff::new().render(), "", 1)
}

#[cfg(test)]
mod tests {
    use clap::{Arg, ArgAction};

    use super::*;

    #[test]
    fn page_has_visible_commands_and_flags() {
        let flag = |name: &'static str| Arg::new(name).long(name).action(ArgAction::SetTrue);
        let address = Arg::new("address").value_name("ADDRESS").required(true).help("Any node");
        let wait =
            Arg::new("wait").long("wait").value_name("SECONDS").default_value("5").help("Maximum time");
        let program = Command::new("kube-config")
            .about("Make a node")
            .arg(flag("json").help("Print JSON"))
            .subcommand(
                Command::new("join").about("Join a cluster").arg(address).arg(wait).arg(flag("x").hide(true)),
            )
            .subcommand(Command::new("hidden").hide(true))
            .subcommand(Command::new("info").about("Show .toml"));
        let expected = r#".ie \n(.g .ds Aq \(aq
.el .ds Aq '
.TH KUBE-CONFIG 1 \& Bramble
.SH NAME
kube\-config \- Make a node
.SH SYNOPSIS
\fBkube\-config\fR [\fB\-\-json\fR] [\fB\-h\fR|\fB\-\-help\fR] [\fIsubcommands\fR]
.SH OPTIONS
.TP
\fB\-\-json\fR
Print JSON
.TP
\fB\-h\fR, \fB\-\-help\fR
Print help
.SH COMMANDS
.SS
kube\-config join ADDRESS
.PP
Join a cluster
.PP
.TP
\fB\-\-wait\fR \fI<SECONDS>\fR [default: 5]
Maximum time
.TP
<\fIADDRESS\fR>
Any node
.SS
kube\-config info
.PP
Show .toml
.SH FILES
\&.kube
"#;
        assert_eq!(render_page(&program, 1, &[("FILES", ".kube")]).replace(" \n", "\n"), expected);
    }
}
