//! Tests containers that use devices, mounts and privileged ports of the node.

use std::os::fd::AsFd;
use std::os::unix::fs::symlink;
use std::path::Path;

use crate::common::{TarBuilder, TestImage, TestNode, busybox_layer, is_cgroup_v2, wait_until};
use runtime::{ContainerRuntime, ExecSpec, Mount, MountPropagation, MountRestriction, PodSandboxSpec};
use sys::unmount_below;

fn bind_mount(source: &Path, container_path: &str) -> Mount {
    Mount { host_path: source.into(), container_path: container_path.into(), ..Mount::default() }
}

/// Mounts a tmpfs. Tests can change its mount propagation without affecting the rest of the machine.
fn mount_tmpfs(mount_point: &Path) {
    std::fs::create_dir(mount_point).unwrap();
    rustix::mount::mount("tmpfs", mount_point, "tmpfs", rustix::mount::MountFlags::empty(), None).unwrap();
}

#[tokio::test]
async fn host_dev_directory_can_be_mounted() {
    let node = TestNode::new().await;
    let dev = node.dir.path().join("dev");
    mount_tmpfs(&dev);
    std::fs::create_dir(dev.join("dri")).unwrap();
    std::fs::write(dev.join("dri/card0"), "camera\n").unwrap();
    std::fs::write(dev.join("ptmx"), "the node's\n").unwrap();
    symlink("/proc/self/fd", dev.join("fd")).unwrap();
    let message = node.dir.path().join("message");
    std::fs::write(&message, "").unwrap();
    let script = "cat /dev/dri/card0 /dev/ptmx; ls /dev/pts/ptmx; echo x > /dev/shm/x && cat /dev/shm/x; \
         echo done > /dev/termination-log; while ! test -e /dev/later; do sleep 0.05; done; echo seen";
    for (id, tty) in [("a", false), ("b", true)] {
        let mut spec = node.container_spec(id, script);
        (spec.privileged, spec.tty, spec.read_only_root) = (true, tty, true);
        spec.mounts = vec![bind_mount(&message, "/dev/termination-log"), bind_mount(&dev, "/dev/")];
        node.runtime.start_container(spec).await.unwrap();
        let command =
            ExecSpec { command: vec!["cat".into(), "/dev/dri/card0".into()], tty: false, stdin: false };
        assert_eq!(node.runtime.exec_in_container(id, command).await.unwrap().exit.await.unwrap(), Ok(0));
        // A device that is plugged in later also appears in the container.
        std::fs::write(dev.join("later"), "").unwrap();
        assert_eq!(node.runtime.wait_for_exit(id).await.unwrap().code, 0, "{}", node.read_output(id));
        let output = node.read_output(id).replace('\r', "");
        assert_eq!(output, "camera\nthe node's\n/dev/pts/ptmx\nx\nseen\n");
        assert_eq!(std::fs::read_to_string(&message).unwrap(), "done\n");
        std::fs::remove_file(dev.join("later")).unwrap();
    }
    let mut remaining_names: Vec<_> =
        std::fs::read_dir(&dev).unwrap().map(|e| e.unwrap().file_name()).collect();
    remaining_names.sort();
    // Containers have message queues only if the node's kernel supports them.
    remaining_names.retain(|name| name != "mqueue");
    let expected = ["console", "dri", "fd", "ptmx", "pts", "shm", "termination-log"];
    assert_eq!(remaining_names, expected, "only mount points are added");
    assert_eq!(std::fs::read_to_string(dev.join("ptmx")).unwrap(), "the node's\n");
    unmount_below(&dev).unwrap();
    node.clean_up().await;
}

#[tokio::test]
async fn devices_can_be_mounted_over_the_containers_own() {
    let node = TestNode::new().await;
    let mut spec = node.container_spec(
        "a",
        "head -c 3 /dev/random | wc -c; test -c /dev/full && echo full; test -b /dev/loop0 && echo disk",
    );
    spec.privileged = true;
    spec.mounts = vec![
        // This is a common workaround for a lack of entropy.
        bind_mount(Path::new("/dev/urandom"), "/dev/random"),
        bind_mount(Path::new("/dev/full"), "/dev/full"),
        bind_mount(Path::new("/dev/loop0"), "/dev/loop0"),
    ];
    assert_eq!(node.run_container(spec).await, (0, "3\nfull\ndisk\n".into()));
    // VPN clients create this device node if the node's own is not mounted.
    let spec = node.container_spec(
        "b",
        "mkdir -p /dev/net && mknod /dev/net/tun c 10 200 && test -c /dev/net/tun && echo made",
    );
    assert_eq!(node.run_container(spec).await, (0, "made\n".into()));
    // A container can also create a device node for one of the node's disks, but it cannot open it.
    let (code, output) = node
        .run_container(node.container_spec("c", "mknod /tmp/disk b 7 0 && echo made; cat /tmp/disk 2>&1"))
        .await;
    assert!(code != 0 && output.starts_with("made\n") && output.contains("not permitted"), "{output}");
    // A container without privileges can use a device that is mounted, but no other one.
    let mut spec = node.container_spec(
        "d",
        "(: < /dev/disk) && echo mounted; mknod /tmp/other b 7 1; (: < /tmp/other) 2>/dev/null || echo refused",
    );
    spec.mounts = vec![bind_mount(Path::new("/dev/loop0"), "/dev/disk")];
    assert_eq!(node.run_container(spec).await, (0, "mounted\nrefused\n".into()));
    node.clean_up().await;
}

#[test]
fn host_access_tests_pass_on_cgroup_v2() {
    crate::common::run_tests_on_cgroup_v2(
        module_path!(),
        &[
            "host_dev_directory_can_be_mounted",
            "devices_can_be_mounted_over_the_containers_own",
            "mounts_propagate_as_requested",
        ],
    );
}

#[tokio::test]
async fn mounts_propagate_as_requested() {
    let node = TestNode::new().await;
    let volume = node.dir.path().join("volume");
    mount_tmpfs(&volume);
    std::fs::create_dir(volume.join("remote")).unwrap();
    let volume_mount = |propagation| vec![Mount { propagation, ..bind_mount(&volume, "/media") }];
    // The file exists before the sender has written its content.
    let wait_for_film = "while ! test -s /media/remote/film; do sleep 0.05; done; cat /media/remote/film";
    // These containers start before anything is mounted in the volume.
    let mut receiver =
        node.container_spec("receiver", &format!("{wait_for_film}; mkdir /media/own; exec sleep 1000"));
    receiver.mounts = volume_mount(MountPropagation::HostToContainer);
    node.runtime.start_container(receiver).await.unwrap();
    let mut private_spec =
        node.container_spec("private", "while ! test -e /media/end; do sleep 0.05; done; ls /media/remote");
    private_spec.mounts = volume_mount(MountPropagation::None);
    node.runtime.start_container(private_spec).await.unwrap();

    let other_dir = node.dir.path().join("other");
    std::fs::create_dir_all(other_dir.join("x")).unwrap();
    // The film is written last, because the test waits only for it.
    let script = "mount -t tmpfs x /other/x && echo hidden > /other/x/file; mount -t tmpfs y /tmp; \
         mount -t tmpfs remote /media/remote && echo film > /media/remote/film; exec sleep 1000";
    let mut sender = node.container_spec("sender", script);
    sender.privileged = true;
    sender.mounts = volume_mount(MountPropagation::Bidirectional);
    sender.mounts.push(bind_mount(&other_dir, "/other"));
    node.runtime.start_container(sender).await.unwrap();
    wait_until("the other container sees the film", async || {
        (node.read_output("receiver") == "film\n").then_some(())
    })
    .await;
    assert_eq!(std::fs::read_to_string(volume.join("remote/film")).unwrap(), "film\n");
    std::fs::write(volume.join("end"), "").unwrap();
    assert_eq!(node.runtime.wait_for_exit("private").await.unwrap().code, 0);
    assert_eq!(node.read_output("private"), "");
    assert!(!other_dir.join("x/file").exists(), "a volume without propagation is private");

    // What a container has mounted in the volume stays mounted when the container ends. It is not deleted
    // together with the volume's directory.
    for id in ["sender", "receiver"] {
        node.runtime.signal_container(id, 9).await.unwrap();
        node.runtime.wait_for_exit(id).await.unwrap();
    }
    assert!(sys::remove_tree(&volume).unwrap_err().to_string().contains("mounted below it"));
    assert!(volume.join("remote/film").exists());
    // File systems of the host stay mounted even if a container has bind-mounted them in the volume.
    let disk = node.dir.path().join("disk");
    mount_tmpfs(&disk);
    rustix::mount::mount_change(&disk, rustix::mount::MountPropagationFlags::SHARED).unwrap();
    mount_tmpfs(&disk.join("below"));
    std::fs::write(disk.join("below/file"), "").unwrap();
    std::fs::create_dir(volume.join("disk")).unwrap();
    rustix::mount::mount_bind_recursive(&disk, volume.join("disk")).unwrap();
    unmount_below(&volume).unwrap();
    assert!(disk.join("below/file").exists());
    unmount_below(&disk).unwrap();
    sys::remove_tree(&volume).unwrap();
    node.clean_up().await;
}

#[tokio::test]
async fn mount_points_behind_symbolic_links_are_created() {
    let node = TestNode::without_image(Default::default()).await;
    let links = TarBuilder::new()
        .link("etc/localtime", "/usr/share/zoneinfo/Etc/UTC", false)
        .dir("var", 0o755)
        .link("var/run", "/run", false)
        .file("etc/file", 0o644, b"");
    let archive = node.dir.path().join("image.tar");
    std::fs::write(
        &archive,
        TestImage::new(vec![busybox_layer(), links.into_bytes()]).to_docker_save("links:1"),
    )
    .unwrap();
    let image = node.runtime.load_image_archive(&archive).await.unwrap()[0].id.clone();
    let (zone, data) = (node.dir.path().join("zone"), node.dir.path().join("data"));
    std::fs::write(&zone, "UTC\n").unwrap();
    std::fs::create_dir(&data).unwrap();
    symlink("/etc/new", data.join("link")).unwrap();
    let script = "readlink /etc/localtime; cat /etc/localtime /run/some/socket /etc/new/file; pwd; ls /run";
    let mut spec = crate::common::container_spec(node.dir.path(), &image, "a", script);
    spec.read_only_root = true;
    spec.working_dir = "/var/run/work".into();
    spec.mounts = vec![
        Mount { read_only: true, ..bind_mount(&zone, "/etc/localtime") },
        bind_mount(&zone, "/var/run/some/socket"),
        bind_mount(&data, "/data"),
        bind_mount(&zone, "/data/link/file"),
    ];
    let expected = "/usr/share/zoneinfo/Etc/UTC\nUTC\nUTC\nUTC\n/run/work\nsome\nwork\n";
    assert_eq!(node.run_container(spec).await, (0, expected.into()));
    // Mount points are also created inside read-only volumes, such as ConfigMaps.
    let mut spec = crate::common::container_spec(node.dir.path(), &image, "c", "cat /config/zones/utc");
    spec.mounts = vec![
        Mount { read_only: true, ..bind_mount(&data, "/config") },
        bind_mount(&zone, "/config/zones/utc"),
    ];
    assert_eq!(node.run_container(spec).await, (0, "UTC\n".into()));
    let mut spec = crate::common::container_spec(node.dir.path(), &image, "b", "true");
    spec.mounts = vec![bind_mount(&data, "/etc/file")];
    let error = node.runtime.start_container(spec).await.unwrap_err().to_string();
    assert!(error.contains("at /etc/file: the source is a directory, but there is a file"), "{error}");
    node.clean_up().await;
}

#[tokio::test]
async fn recursive_read_only_includes_nested_mounts() {
    let node = TestNode::new().await;
    let volume = node.dir.path().join("volume");
    std::fs::create_dir(&volume).unwrap();
    mount_tmpfs(&volume.join("below"));
    for (id, recursive_read_only, expected) in [("a", false, "written\n"), ("b", true, "")] {
        let mut spec = node.container_spec(
            id,
            "touch /v/x 2>/dev/null && echo wrong; touch /v/below/x 2>/dev/null && echo written",
        );
        spec.mounts = vec![Mount { read_only: true, recursive_read_only, ..bind_mount(&volume, "/v") }];
        assert_eq!(node.run_container(spec).await.1, expected);
    }
    unmount_below(&volume).unwrap();
    node.clean_up().await;
}

#[tokio::test]
async fn restrictions_apply_to_a_bind_mount() {
    let node = TestNode::new().await;
    let volume = node.dir.path().join("volume");
    std::fs::create_dir(&volume).unwrap();
    let mut spec = node.container_spec("a", "grep ' /v ' /proc/mounts");
    let restrictions = vec![MountRestriction::NoExec, MountRestriction::NoSuid, MountRestriction::NoDev];
    spec.mounts = vec![Mount { restrictions, ..bind_mount(&volume, "/v") }];
    let output = node.run_container(spec).await.1;
    assert!(output.contains("nosuid,nodev,noexec"), "{output}");
    node.clean_up().await;
}

#[tokio::test]
async fn every_user_can_use_low_ports_and_ping_in_a_pod() {
    let node = TestNode::new().await;
    let sandbox = PodSandboxSpec {
        pod_uid: "uid-1".into(),
        hostname: "pod".into(),
        host_network: false,
        host_ipc: false,
        host_users: true,
    };
    let sandbox = node.runtime.create_sandbox(sandbox).await.unwrap();
    let host_port_start = std::fs::read_to_string("/proc/sys/net/ipv4/ip_unprivileged_port_start").unwrap();
    // Opens the kind of socket that `ping` uses without privileges. By default, no group may open one, not
    // even root's.
    let network = std::fs::File::open(sandbox.net.as_ref().unwrap()).unwrap();
    let ping = std::thread::spawn(move || {
        use rustix::net::{AddressFamily, SocketType, ipproto, socket};
        let kind = rustix::thread::LinkNameSpaceType::Network;
        rustix::thread::move_into_link_name_space(network.as_fd(), Some(kind)).unwrap();
        socket(AddressFamily::INET, SocketType::DGRAM, Some(ipproto::ICMP)).map(drop)
    });
    assert_eq!(ping.join().unwrap(), Ok(()));
    // The kernel lists ports in hexadecimal, so `0050` is port 80.
    let script = "cat /proc/sys/net/ipv4/ip_unprivileged_port_start /proc/sys/net/ipv4/ping_group_range; \
         nc -l -p 80 & until grep -qs ':0050 ' /proc/net/tcp /proc/net/tcp6; do kill -0 $! || exit; sleep 0.05; done; \
         kill $! && echo listened";
    let mut spec = node.container_spec("a", script);
    spec.sandbox = sandbox.clone();
    spec.user = "1000:1000".into();
    (spec.no_new_privileges, spec.drop_capabilities) = (true, vec!["ALL".into()]);
    assert_eq!(node.run_container(spec).await, (0, "0\n0\t2147483647\nlistened\n".into()));
    let mut spec = node.container_spec("b", "cat /proc/sys/net/ipv4/ip_unprivileged_port_start");
    spec.sandbox = sandbox;
    spec.sysctls.insert("net.ipv4.ip_unprivileged_port_start".into(), "1024".into());
    assert_eq!(node.run_container(spec).await, (0, "1024\n".into()), "the pod's own sysctl has priority");
    let host_port_start_after =
        std::fs::read_to_string("/proc/sys/net/ipv4/ip_unprivileged_port_start").unwrap();
    assert_eq!(host_port_start_after, host_port_start, "the host's sysctl is unchanged");
    node.clean_up().await;
}

#[tokio::test]
async fn privileged_container_has_what_docker_needs() {
    let node = TestNode::new().await;
    let cgroups = match is_cgroup_v2() {
        true => ".$(sed -n 's/^0:://p' /proc/self/cgroup)",
        false => "cpu cpuacct memory pids devices freezer",
    };
    // The child cgroups stay, as they do when Docker is killed.
    let script = format!(
        "set -e; cd /sys/fs/cgroup; for cgroup in {cgroups}; do grep -qx 1 $cgroup/cgroup.procs; \
         mkdir $cgroup/docker; echo 1 >$cgroup/docker/cgroup.procs; done; \
         unshare -mnpf sh -ec 'mount -t proc proc /proc; echo 1 >/proc/sys/net/ipv4/ip_forward'; echo ready"
    );
    let mut spec = node.container_spec("docker", &script);
    spec.privileged = true;
    assert_eq!(node.run_container(spec).await.1, "ready\n");
    node.clean_up().await;
}
