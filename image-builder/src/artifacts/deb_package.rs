//! `image-builder deb`: packs the agent as a Debian package for an existing system.
//!
//! A `.deb` is an ar archive with three members: the version of the format, a tar archive with the
//! description and the maintainer scripts, and a tar archive with the files. All files have the same time
//! stamp, so the same input produces the same bytes.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use md5::{Digest, Md5};
use tar::{EntryType, Header};

use crate::artifacts::licenses::LicenseNotices;
use crate::artifacts::sbom::{self, SbomSubject};
use crate::host::atomic_file::create_temporary_file;
use crate::schema::Arch;

/// The maintainer scripts, which dpkg runs. Before the package is removed, the node leaves its cluster.
/// During an upgrade, its containers keep running.
const MAINTAINER_SCRIPTS: [(&str, &str); 4] = [
    ("preinst", include_str!("../../deb/preinst")),
    ("postinst", include_str!("../../deb/postinst")),
    ("prerm", include_str!("../../deb/prerm")),
    ("postrm", include_str!("../../deb/postrm")),
];

/// Keeps systemd-networkd from removing the agent's routes and routing rules when it restarts, as on card
/// images.
const NETWORKD_CONFIG: &str =
    include_str!("../../layers/bramble/recipes/network/files/root/etc/systemd/networkd.conf.d/bramble.conf");

/// Turns Wi-Fi power saving off, and keeps NetworkManager away from the agent's interfaces.
const NETWORK_MANAGER_CONFIG: &str = include_str!("../../deb/network-manager.conf");
const WIFI_UDEV_RULE: &str = include_str!("../../deb/wifi-power-save.rules");

/// The content of a file that card images have as well.
macro_rules! card_file {
    ($path:literal) => {
        include_bytes!(concat!("../../layers/bramble/recipes/agent/files/root/", $path))
    };
}

const MAINTAINER: &str = "Bramble <bramble@localhost>";

#[derive(Debug, Args)]
pub struct DebArgs {
    /// Debian's architecture: armhf, arm64 or amd64.
    #[arg(long, value_parser = parse_arch)]
    arch: Arch,
    /// The agent, compiled for this architecture.
    #[arg(long, value_name = "FILE")]
    agent: PathBuf,
    /// The package's version.
    #[arg(long, default_value = env!("CARGO_PKG_VERSION"), value_parser = parse_package_version)]
    package_version: String,
    /// Time stamp of all files, in seconds since 1970.
    #[arg(long, value_name = "SECONDS", env = "SOURCE_DATE_EPOCH", default_value_t = 0)]
    epoch: u32,
    /// Compression from 0 (fast) to 9 (small).
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u32).range(0..=9))]
    preset: u32,
    /// Directory with systemd/, README.md and LICENSE.
    #[arg(long, value_name = "DIRECTORY", default_value = ".")]
    root: PathBuf,
    /// Directory of the package.
    #[arg(long, value_name = "DIRECTORY", default_value = "out")]
    out: PathBuf,
    /// Also write the bill of materials and the licence texts beside the package. This runs `cargo metadata`.
    #[arg(long)]
    notices: bool,
}

fn parse_arch(text: &str) -> Result<Arch, &'static str> {
    let architectures = [Arch::Armhf, Arch::Arm64, Arch::Amd64];
    architectures.into_iter().find(|arch| arch.debian_name() == text).ok_or("armhf, arm64 or amd64")
}

/// Accepts an upstream version of Debian policy 5.6.12. An epoch is not supported.
fn parse_package_version(text: &str) -> Result<String, &'static str> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".+~-".contains(&byte);
    let is_valid =
        text.starts_with(|c: char| c.is_ascii_digit()) && text.len() < 64 && text.bytes().all(is_allowed);
    if is_valid { Ok(text.to_owned()) } else { Err("not a version of a Debian package") }
}

/// Creates the Debian package of the agent.
///
/// # Errors
/// If the agent is for a different architecture, or a file cannot be read or written.
pub fn create_deb_package(args: &DebArgs) -> Result<()> {
    let agent = fs::read(&args.agent).with_context(|| args.agent.display().to_string())?;
    let libc_dependency =
        find_libc_dependency(&agent, args.arch).with_context(|| args.agent.display().to_string())?;
    let files = list_package_files(args, agent)?;
    let control =
        build_control_file(args, &libc_dependency, files.iter().map(|file| file.installed_size_kib()).sum());
    let bytes = build_deb(&control, &files, args)?;
    let name = format!("bramble_{}_{}.deb", args.package_version, args.arch);
    fs::create_dir_all(&args.out).with_context(|| args.out.display().to_string())?;
    let path = args.out.join(&name);
    let mut output = create_temporary_file(&path, 0o644)?;
    output.write_all(&bytes)?;
    output.persist(&path).with_context(|| path.display().to_string())?;
    println!("{}: {}", path.display(), indicatif::HumanBytes(bytes.len() as u64));
    if args.notices {
        write_notices(args, &path)?;
    }
    Ok(())
}

/// Writes the files `.sbom.json` and `.licenses.txt` of a package.
fn write_notices(args: &DebArgs, package: &Path) -> Result<()> {
    let target = match args.arch {
        Arch::Armhf => "armv7-unknown-linux-gnueabihf",
        Arch::Arm64 => "aarch64-unknown-linux-gnu",
        Arch::Amd64 => "x86_64-unknown-linux-gnu",
    };
    let crates = sbom::list_crates(&args.root, &["bramble"], target)?;
    let subject = SbomSubject {
        kind: "application",
        name: &format!("bramble-{}", args.arch),
        version: &args.package_version,
        epoch: args.epoch,
        agent: Some(&args.agent),
    };
    for (ending, text) in [
        ("sbom.json", sbom::build_document(subject, std::iter::empty(), &crates)?),
        ("licenses.txt", LicenseNotices::of_programs(&args.root, &crates)?.licenses_text()),
    ] {
        let path = package.with_extension(ending);
        fs::write(&path, text).with_context(|| path.display().to_string())?;
    }
    Ok(())
}

/// A file, directory or symbolic link of the package.
struct PackageFile {
    path: &'static str,
    mode: u32,
    content: PackageFileContent,
}

enum PackageFileContent {
    Directory,
    File(Vec<u8>),
    Symlink(&'static str),
}

impl PackageFile {
    /// Returns the size in KiB, as Debian policy defines it for `Installed-Size`.
    fn installed_size_kib(&self) -> u64 {
        if let PackageFileContent::File(bytes) = &self.content {
            (bytes.len() as u64).div_ceil(1024)
        } else {
            1
        }
    }
}

fn list_package_files(args: &DebArgs, agent: Vec<u8>) -> Result<Vec<PackageFile>> {
    let read = |name: &str| {
        let path = args.root.join(name);
        fs::read(&path).with_context(|| path.display().to_string())
    };
    let directory = |path| PackageFile { path, mode: 0o755, content: PackageFileContent::Directory };
    let link = |path, target| PackageFile { path, mode: 0o777, content: PackageFileContent::Symlink(target) };
    let file = |path, mode, bytes| PackageFile { path, mode, content: PackageFileContent::File(bytes) };
    let copyright = "Copyright 2026 the authors of Bramble\n\nBramble is under the Apache License, Version 2.0:\n/usr/share/common-licenses/Apache-2.0\n";
    Ok(vec![
        directory("usr"),
        directory("usr/bin"),
        link("usr/bin/bramble", "../lib/bramble/bramble"),
        link("usr/bin/kube-config", "../lib/bramble/bramble"),
        directory("usr/lib"),
        directory("usr/lib/NetworkManager"),
        directory("usr/lib/NetworkManager/conf.d"),
        file("usr/lib/NetworkManager/conf.d/bramble.conf", 0o644, NETWORK_MANAGER_CONFIG.into()),
        directory("usr/lib/bramble"),
        file("usr/lib/bramble/bramble", 0o755, agent),
        // The agent's `kubectl` command runs the stock kubectl, which it expects here.
        link("usr/lib/bramble/kubectl", "../../bin/kubectl"),
        directory("usr/lib/systemd"),
        directory("usr/lib/systemd/networkd.conf.d"),
        file("usr/lib/systemd/networkd.conf.d/bramble.conf", 0o644, NETWORKD_CONFIG.into()),
        directory("usr/lib/systemd/system"),
        file("usr/lib/systemd/system/bramble.service", 0o644, read("systemd/bramble.service")?),
        directory("usr/lib/systemd/system/system.slice.d"),
        file(
            "usr/lib/systemd/system/system.slice.d/10-bramble.conf",
            0o644,
            card_file!("usr/lib/systemd/system/system.slice.d/10-bramble.conf").to_vec(),
        ),
        directory("usr/lib/udev"),
        directory("usr/lib/udev/rules.d"),
        file("usr/lib/udev/rules.d/81-bramble-wifi-power-save.rules", 0o644, WIFI_UDEV_RULE.into()),
        directory("usr/share"),
        directory("usr/share/bash-completion"),
        directory("usr/share/bash-completion/completions"),
        file(
            "usr/share/bash-completion/completions/kube-config",
            0o644,
            card_file!("usr/share/bash-completion/completions/kube-config").to_vec(),
        ),
        directory("usr/share/doc"),
        directory("usr/share/doc/bramble"),
        file("usr/share/doc/bramble/README.md", 0o644, read("README.md")?),
        file("usr/share/doc/bramble/changelog.gz", 0o644, build_changelog(args)?),
        file("usr/share/doc/bramble/copyright", 0o644, copyright.into()),
        directory("usr/share/fish"),
        directory("usr/share/fish/vendor_completions.d"),
        file(
            "usr/share/fish/vendor_completions.d/kube-config.fish",
            0o644,
            card_file!("usr/share/fish/vendor_completions.d/kube-config.fish").to_vec(),
        ),
        directory("usr/share/man"),
        directory("usr/share/man/man1"),
        file(
            "usr/share/man/man1/kube-config.1.gz",
            0o644,
            compress(card_file!("usr/share/man/man1/kube-config.1"))?,
        ),
        directory("usr/share/man/man8"),
        file("usr/share/man/man8/bramble.8.gz", 0o644, compress(card_file!("usr/share/man/man8/bramble.8"))?),
        directory("usr/share/zsh"),
        directory("usr/share/zsh/vendor-completions"),
        file(
            "usr/share/zsh/vendor-completions/_kube-config",
            0o644,
            card_file!("usr/share/zsh/vendor-completions/_kube-config").to_vec(),
        ),
    ])
}

fn build_control_file(args: &DebArgs, libc: &str, kib: u64) -> String {
    format!(
        "Package: bramble\n\
         Version: {}\n\
         Architecture: {}\n\
         Maintainer: {MAINTAINER}\n\
         Installed-Size: {kib}\n\
         Depends: {libc}, libgcc-s1, systemd, ca-certificates\n\
         Recommends: kubectl | kubernetes-client, e2fsprogs, iw, openssh-client, restic (>= 0.17)\n\
         Section: admin\n\
         Priority: optional\n\
         Description: Raspberry Pis as one Kubernetes cluster\n \
         One agent per node runs containers, keeps the cluster's state, serves the\n \
         Kubernetes API, schedules, forwards services and answers DNS.\n \
         .\n \
         After installing: kube-config enable-master, or kube-config enable-worker\n \
         ADDRESS.\n",
        args.package_version, args.arch
    )
}

/// Creates a changelog with one entry, because Debian policy requires one. The real changes are in the
/// repository.
fn build_changelog(args: &DebArgs) -> Result<Vec<u8>> {
    let time = jiff::Timestamp::from_second(args.epoch.into())?.to_zoned(jiff::tz::TimeZone::UTC);
    let text = format!(
        "bramble ({}) stable; urgency=medium\n\n  * Built from the repository, which has the list of changes.\n\n -- {MAINTAINER}  {}\n",
        args.package_version,
        jiff::fmt::rfc2822::to_string(&time)?
    );
    compress(text.as_bytes())
}

/// Compresses a file as Debian policy requires for documentation: without a name and a time.
fn compress(content: &[u8]) -> Result<Vec<u8>> {
    let mut encoder = flate2::GzBuilder::new().write(Vec::new(), flate2::Compression::best());
    encoder.write_all(content)?;
    Ok(encoder.finish()?)
}

/// Creates the list of checksums for `dpkg --verify`.
fn build_md5sums(files: &[PackageFile]) -> String {
    let line = |file: &PackageFile| match &file.content {
        PackageFileContent::File(bytes) => {
            Some(format!("{}  {}\n", hex::encode(Md5::digest(bytes)), file.path))
        }
        _ => None,
    };
    files.iter().filter_map(line).collect()
}

fn build_deb(control: &str, files: &[PackageFile], args: &DebArgs) -> Result<Vec<u8>> {
    let epoch = args.epoch;
    let mut control_archive = ReproducibleTar::new(args);
    control_archive.add_directory("", 0o755)?;
    control_archive.add_file("control", 0o644, control.as_bytes())?;
    control_archive.add_file("md5sums", 0o644, build_md5sums(files).as_bytes())?;
    MAINTAINER_SCRIPTS
        .iter()
        .try_for_each(|(name, text)| control_archive.add_file(name, 0o755, text.as_bytes()))?;
    let mut data_archive = ReproducibleTar::new(args);
    data_archive.add_directory("", 0o755)?;
    for PackageFile { path, mode, content } in files {
        match content {
            PackageFileContent::Directory => data_archive.add_directory(path, *mode)?,
            PackageFileContent::File(bytes) => data_archive.add_file(path, *mode, bytes)?,
            PackageFileContent::Symlink(target) => data_archive.add_symlink(path, target)?,
        }
    }
    let mut deb = b"!<arch>\n".to_vec();
    append_ar_member(&mut deb, "debian-binary", b"2.0\n", epoch);
    append_ar_member(&mut deb, "control.tar.xz", &control_archive.finish()?, epoch);
    append_ar_member(&mut deb, "data.tar.xz", &data_archive.finish()?, epoch);
    Ok(deb)
}

fn append_ar_member(deb: &mut Vec<u8>, name: &str, bytes: &[u8], epoch: u32) {
    deb.extend_from_slice(
        format!("{name:<16}{epoch:<12}{:<6}{:<6}{:<8}{:<10}`\n", 0, 0, 100_644, bytes.len()).as_bytes(),
    );
    deb.extend_from_slice(bytes);
    if bytes.len() % 2 == 1 {
        deb.push(b'\n');
    }
}

/// A compressed tar archive whose entries all have the same owner and time stamp.
struct ReproducibleTar {
    builder: tar::Builder<liblzma::write::XzEncoder<Vec<u8>>>,
    epoch: u32,
}

impl ReproducibleTar {
    fn new(args: &DebArgs) -> Self {
        let encoder = liblzma::write::XzEncoder::new(Vec::new(), args.preset);
        Self { builder: tar::Builder::new(encoder), epoch: args.epoch }
    }

    fn new_header(&self, kind: EntryType, mode: u32, size: u64) -> Result<Header> {
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_size(size);
        header.set_mtime(self.epoch.into());
        header.set_uid(0);
        header.set_gid(0);
        header.set_username("root")?;
        header.set_groupname("root")?;
        Ok(header)
    }

    fn add_directory(&mut self, path: &str, mode: u32) -> Result<()> {
        let mut header = self.new_header(EntryType::Directory, mode, 0)?;
        let path = if path.is_empty() { "./".to_owned() } else { format!("{path}/") };
        Ok(self.builder.append_data(&mut header, path, std::io::empty())?)
    }

    fn add_file(&mut self, path: &str, mode: u32, bytes: &[u8]) -> Result<()> {
        let mut header = self.new_header(EntryType::Regular, mode, bytes.len() as u64)?;
        Ok(self.builder.append_data(&mut header, path, bytes)?)
    }

    fn add_symlink(&mut self, path: &str, target: &str) -> Result<()> {
        let mut header = self.new_header(EntryType::Symlink, 0o777, 0)?;
        Ok(self.builder.append_link(&mut header, path, target)?)
    }

    fn finish(self) -> Result<Vec<u8>> {
        Ok(self.builder.into_inner()?.finish()?)
    }
}

/// Checks that a program is for the architecture. Returns the dependency on the C library that it was linked
/// with.
fn find_libc_dependency(program: &[u8], arch: Arch) -> Result<String> {
    let (class, machine) = match arch {
        Arch::Armhf => (1, 40),
        Arch::Arm64 => (2, 183),
        Arch::Amd64 => (2, 62),
    };
    ensure!(program.len() > 20 && program[..4] == *b"\x7fELF", "not a Linux program");
    if program[4] != class || u16::from_le_bytes([program[18], program[19]]) != machine {
        bail!("not a program for {arch}");
    }
    // The dynamic linker reads packed relocations since glibc 2.36.
    let has_packed_relocations = memchr::memmem::find(program, b"GLIBC_ABI_DT_RELR\0").is_some();
    let mut newest_version = if has_packed_relocations { (2, 36) } else { (2, 17) };
    for offset in memchr::memmem::find_iter(program, b"GLIBC_2.") {
        let digits: String = program[offset + 8..]
            .iter()
            .take(3)
            .take_while(|b| b.is_ascii_digit())
            .map(|b| char::from(*b))
            .collect();
        newest_version = newest_version.max((2, digits.parse().unwrap_or(0)));
    }
    Ok(format!("libc6 (>= {}.{})", newest_version.0, newest_version.1))
}

#[cfg(test)]
mod tests;
