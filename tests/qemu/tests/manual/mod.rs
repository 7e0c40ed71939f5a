//! Checks that a card has each program that the manual and the agent's messages tell the user to run on a node. The test
//! reads the files of an image, and does not boot it. `BRAMBLE_IMAGE` selects the image of another board.

mod commands;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use image_builder::inspect::CardContent;
use qemu::{SdCard, X86_BOARD};

use self::commands::{programs_in_messages, programs_in_page};

/// The `PATH` of a card's `/etc/profile`.
const PROGRAM_DIRECTORIES: [&str; 4] = ["usr/local/sbin", "usr/local/bin", "usr/sbin", "usr/bin"];
const SHELL_BUILTINS: [&str; 5] = ["cd", "export", "read", "set", "source"];

#[test]
#[ignore = "slow: hack/test --ci"]
fn x86_smoke_card_has_the_programs_of_the_manual() -> Result<()> {
    let root = CardContent::read_image(SdCard::for_board(X86_BOARD)?.source_image())?.root;
    let is_on_card = |program: &str| match program.strip_prefix('/') {
        Some(path) => root.read_file(path).is_some(),
        None => {
            SHELL_BUILTINS.contains(&program)
                || PROGRAM_DIRECTORIES
                    .iter()
                    .any(|path| root.read_file(&format!("{path}/{program}")).is_some())
        }
    };
    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut files = vec![repository.join("README.md")];
    list_files(&repository.join("docs"), "md", &mut files)?;
    list_files(&repository.join("agent"), "rs", &mut files)?;
    let (mut checked, mut missing) = (0, Vec::new());
    for path in files {
        let text = fs::read_to_string(&path)?;
        let is_page = path.extension().is_some_and(|extension| extension == "md");
        for (line, program) in if is_page { programs_in_page(&text) } else { programs_in_messages(&text) } {
            checked += 1;
            if !is_on_card(&program) {
                missing.push(format!("{}:{line}: {program}", path.strip_prefix(&repository)?.display()));
            }
        }
    }
    ensure!(checked > 100, "only {checked} commands were found");
    ensure!(
        missing.is_empty(),
        "a card lacks these programs. Use another program, or say where the command runs (see \"Commands in the manual\" in \
         CONTRIBUTING.md):\n{}",
        missing.join("\n")
    );
    Ok(())
}

/// Adds the files with this extension below `directory`, apart from tests.
fn list_files(directory: &Path, extension: &str, files: &mut Vec<PathBuf>) -> Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.file_stem().is_some_and(|name| name == "tests") {
            continue;
        }
        if path.is_dir() {
            list_files(&path, extension, files)?;
        } else if path.extension().is_some_and(|actual| actual == extension) {
            files.push(path);
        }
    }
    Ok(())
}
