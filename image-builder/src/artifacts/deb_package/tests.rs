//! Tests the Debian package with dpkg.

use std::process::Command;

use super::*;

fn elf_program(machine: u8) -> Vec<u8> {
    let mut program = b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0\x03\0".to_vec();
    program.extend([machine, 0]);
    program.extend(b"....GLIBC_2.4\0GLIBC_2.31\0GLIBC_2.34\0");
    program
}

fn create_package(directory: &Path, version: &str) -> PathBuf {
    let agent = directory.join("agent");
    fs::write(&agent, elf_program(62)).unwrap();
    let args = DebArgs {
        arch: Arch::Amd64,
        agent,
        package_version: version.to_owned(),
        epoch: 1_700_000_000,
        preset: 1,
        root: Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().to_owned(),
        out: directory.join("out"),
        notices: false,
    };
    create_deb_package(&args).unwrap();
    directory.join("out").join(format!("bramble_{version}_amd64.deb"))
}

fn run_successfully(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn package_is_readable_by_dpkg_and_reproducible() {
    let directory = tempfile::tempdir().unwrap();
    let deb = create_package(directory.path(), "0.2.0");
    let second_directory = tempfile::tempdir().unwrap();
    assert!(fs::read(&deb).unwrap() == fs::read(create_package(second_directory.path(), "0.2.0")).unwrap());
    let fields = run_successfully(Command::new("dpkg-deb").args(["--field"]).arg(&deb));
    assert!(fields.contains("Architecture: amd64") && fields.contains("libc6 (>= 2.34)"), "{fields}");
    let list = run_successfully(Command::new("dpkg-deb").args(["--contents"]).arg(&deb));
    assert!(list.contains(" usr/bin/kube-config -> ../lib/bramble/bramble"), "{list}");
    assert!(list.lines().all(|line| line.contains(" root/root ")), "{list}");
    for file in
        ["bash-completion/completions/kube-config", "man/man1/kube-config.1.gz", "man/man8/bramble.8.gz"]
    {
        assert!(list.contains(&format!(" usr/share/{file}\n")), "{list}");
    }
}

/// dpkg installs the package in an empty directory, upgrades it, and deletes all files again.
#[test]
fn removed_package_leaves_no_files() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().join("root");
    fs::create_dir_all(root.join("var/lib/dpkg/updates")).unwrap();
    fs::create_dir_all(root.join("var/lib/dpkg/info")).unwrap();
    fs::write(root.join("var/lib/dpkg/status"), "").unwrap();
    let count_files = || {
        let list = run_successfully(Command::new("find").arg(&root).args([
            "-not",
            "-path",
            "*/var/lib/dpkg*",
            "-type",
            "f,l",
        ]));
        list.lines().count()
    };
    let dpkg = |args: &[&str]| {
        let mut command = Command::new("dpkg");
        command.arg(format!("--root={}", root.display()));
        // The scripts need a running system. This test only checks the files.
        command.args(["--force-depends", "--force-not-root", "--force-script-chrootless", "--log=/dev/null"]);
        command.env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin").args(args);
        run_successfully(&mut command)
    };
    for version in ["0.2.0", "0.3.0"] {
        dpkg(&["--unpack", create_package(directory.path(), version).to_str().unwrap()]);
        assert!(root.join("usr/lib/systemd/system/bramble.service").exists());
        let networkd = fs::read_to_string(root.join("usr/lib/systemd/networkd.conf.d/bramble.conf")).unwrap();
        assert!(networkd.contains("ManageForeignRoutingPolicyRules=no"), "{networkd}");
        let drop_in = fs::read_to_string(root.join("usr/lib/NetworkManager/conf.d/bramble.conf")).unwrap();
        assert!(drop_in.contains("\nwifi.powersave=2\n"), "{drop_in}");
        assert!(root.join("usr/lib/udev/rules.d/81-bramble-wifi-power-save.rules").exists());
        assert_eq!(fs::read_link(root.join("usr/bin/bramble")).unwrap(), Path::new("../lib/bramble/bramble"));
    }
    // The package is only unpacked, because its scripts would change the system that runs this test.
    fs::remove_file(root.join("var/lib/dpkg/info/bramble.prerm")).unwrap();
    fs::remove_file(root.join("var/lib/dpkg/info/bramble.postrm")).unwrap();
    dpkg(&["--purge", "bramble"]);
    assert_eq!(count_files(), 0);
}

#[test]
fn maintainer_scripts_are_valid_shell() {
    for (_, script) in MAINTAINER_SCRIPTS {
        run_successfully(Command::new("sh").args(["-n", "-c", script]));
    }
}

#[test]
fn package_refuses_to_replace_a_running_outdated_agent() {
    let (_, script) = MAINTAINER_SCRIPTS.iter().find(|(name, _)| *name == "preinst").unwrap();
    for (is_running, is_supported, is_refused) in
        [(true, false, true), (true, true, false), (false, false, false)]
    {
        let script = script
            .replace("systemctl --quiet", &is_running.to_string())
            .replace("kube-config change-ranges", &is_supported.to_string())
            .replace("/usr/local/", "/nonexistent/");
        let output = Command::new("sh").args(["-c", &script, "preinst", "upgrade"]).output().unwrap();
        let has_message = String::from_utf8_lossy(&output.stderr).contains("too old for a rolling upgrade");
        assert_eq!((!output.status.success(), has_message), (is_refused, is_refused), "{output:?}");
    }
}

/// Runs `postrm` as dpkg does, with the system's directories below `root`.
fn run_postrm(root: &Path, action: &str) {
    let (_, script) = MAINTAINER_SCRIPTS.iter().find(|(name, _)| *name == "postrm").unwrap();
    let mut script = script.replace("deb-systemd-helper", "true");
    for directory in ["/etc/", "/root/", "/run/", "/usr/", "/var/"] {
        script = script.replace(directory, &format!(".{directory}"));
    }
    let mut command = Command::new("sh");
    command.args(["-c", &script, "postrm", action]).current_dir(root);
    run_successfully(command.env("DPKG_MAINTSCRIPT_PACKAGE", "bramble"));
}

#[test]
fn purge_keeps_a_node_that_was_installed_without_the_package() {
    let root = tempfile::tempdir().unwrap();
    let state = root.path().join("var/lib/bramble");
    let (node, volumes) = (state.join("node.json"), state.join("volumes"));
    let program = root.path().join("usr/local/lib/bramble/bramble");
    fs::create_dir_all(volumes.join("data")).unwrap();
    fs::create_dir_all(program.parent().unwrap()).unwrap();
    // The agent was started in a terminal.
    fs::write(&node, "").unwrap();
    run_postrm(root.path(), "purge");
    assert!(node.exists() && volumes.exists());
    // The node was installed with `kube-config install`.
    fs::write(&program, "").unwrap();
    run_postrm(root.path(), "remove");
    run_postrm(root.path(), "purge");
    assert!(node.exists() && volumes.exists());
    // The node was installed with the package.
    fs::remove_file(&program).unwrap();
    run_postrm(root.path(), "remove");
    assert!(!node.exists() && volumes.exists());
    run_postrm(root.path(), "purge");
    assert!(!state.exists());
}

#[test]
fn only_purge_deletes_the_last_state_of_a_cluster() {
    for backup in ["ended-clusters/a.tar.gz", "copies/a.tar.gz"] {
        let root = tempfile::tempdir().unwrap();
        let state = root.path().join("var/lib/bramble");
        let files = [backup, "manifests/app.yaml", "registry/blob", "volume-records/record", "layers/layer"]
            .map(|name| state.join(name));
        for file in &files {
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, "").unwrap();
        }
        run_postrm(root.path(), "remove");
        assert_eq!(files.map(|file| file.exists()), [true, true, true, true, false]);
        run_postrm(root.path(), "purge");
        assert!(!state.exists());
    }
}

#[test]
fn removal_keeps_static_pods_but_no_empty_directory() {
    let root = tempfile::tempdir().unwrap();
    let file = root.path().join("etc/bramble/static-pods/web.yaml");
    fs::create_dir_all(file.parent().unwrap()).unwrap();
    fs::write(&file, "").unwrap();
    run_postrm(root.path(), "remove");
    assert!(file.exists());
    fs::remove_file(&file).unwrap();
    run_postrm(root.path(), "remove");
    assert!(!root.path().join("etc/bramble").exists());
}

#[test]
fn removal_deletes_what_a_broken_agent_has_left_outside_of_its_directory() {
    let root = tempfile::tempdir().unwrap();
    let (kubeconfig, pods) =
        (root.path().join("root/.kube/config"), root.path().join("var/lib/kubelet/pods"));
    for directory in ["own/volumes/a/b", "used/volumes/a/b", "foreign/volumes/a/b"] {
        fs::create_dir_all(pods.join(directory)).unwrap();
    }
    for file in ["own/bramble-mounts", "used/bramble-mounts", "used/volumes/a/b/data"] {
        fs::write(pods.join(file), "").unwrap();
    }
    fs::create_dir_all(kubeconfig.parent().unwrap()).unwrap();
    let header = "# Bramble replaces and deletes this copy of the node's kubeconfig.\n";
    for (text, belongs_to_user) in [(format!("kind: Config\n{header}"), true), (header.to_owned(), false)] {
        fs::write(&kubeconfig, text).unwrap();
        run_postrm(root.path(), "remove");
        assert_eq!(kubeconfig.exists(), belongs_to_user);
    }
    assert!(!pods.join("own").exists());
    assert!(pods.join("used/volumes/a/b/data").exists() && pods.join("foreign/volumes/a/b").exists());
}

#[test]
fn packed_relocations_need_a_newer_c_library() {
    let program = [elf_program(183), b"GLIBC_ABI_DT_RELR\0".to_vec()].concat();
    assert_eq!(find_libc_dependency(&program, Arch::Arm64).unwrap(), "libc6 (>= 2.36)");
}

#[test]
fn agent_for_another_architecture_is_refused() {
    assert_eq!(find_libc_dependency(&elf_program(183), Arch::Arm64).unwrap(), "libc6 (>= 2.34)");
    assert!(find_libc_dependency(&elf_program(62), Arch::Arm64).unwrap_err().to_string().contains("arm64"));
    assert!(find_libc_dependency(&elf_program(183), Arch::Armhf).is_err());
    assert!(find_libc_dependency(b"#!/bin/sh", Arch::Amd64).is_err());
    assert!(parse_package_version("0.1.0-g123").is_ok());
    for version in ["", "v1", "1 2", "1/2"] {
        assert!(parse_package_version(version).is_err(), "{version}");
    }
}
