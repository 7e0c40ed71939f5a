use super::*;
use crate::api::{LinuxContainerResources, PodSandbox};

fn container_spec() -> ContainerSpec {
    ContainerSpec {
        id: "c".into(),
        image: "sha256:0".into(),
        sandbox: PodSandbox { net: Some("/run/net".into()), ..PodSandbox::default() },
        args: vec!["sh".into()],
        env: vec!["A=b".into()],
        supplemental_groups: vec![7],
        mounts: vec![Mount {
            host_path: "/h".into(),
            container_path: "/c".into(),
            read_only: true,
            ..Mount::default()
        }],
        cgroup: "/p/c".into(),
        resources: LinuxContainerResources { memory_limit: Some(1 << 20), ..Default::default() },
        log_path: "/l".into(),
        ..ContainerSpec::default()
    }
}

fn spec_context(cgroup_v2: bool) -> SpecContext {
    SpecContext {
        cgroup_v2,
        has_memory_controller: true,
        visible_v1_cgroups: vec![("memory", "/sys/fs/cgroup/memory/bramble/p/c".into())],
        huge_page_sizes: vec![],
        allow_mknod: true,
        allowed_devices: vec![],
        own_devices: vec![],
        rootfs: "rootfs".into(),
        cgroup_path: "/bramble/p/c".into(),
        available_capabilities: ALL_CAPABILITIES.iter().map(|c| (*c).to_owned()).collect(),
        host_devices: vec![],
        host_has_mqueue: true,
        user: ExecUser { uid: 5, gid: 6, supplementary_groups: vec![9], home: None },
        rootfs_propagation: "private",
    }
}

#[test]
fn generated_spec_can_be_parsed() {
    for v2 in [false, true] {
        let text = generate_oci_spec(&container_spec(), &spec_context(v2)).to_string();
        let config: oci_spec::runtime::Spec = serde_json::from_str(&text).unwrap();
        let process = config.process().as_ref().unwrap();
        assert_eq!(process.user().additional_gids().as_deref(), Some(&[6, 9, 7][..]));
        assert_eq!(process.no_new_privileges(), None);
        assert_eq!(process.cwd(), &PathBuf::from("/"));
        assert_eq!(process.oom_score_adj(), None, "libcontainer would change that of the shim");
        let linux = config.linux().as_ref().unwrap();
        assert!(linux.seccomp().is_some());
        assert!(config.hostname().is_none());
    }
}

#[test]
fn resources_match_cgroup_version() {
    let (v1, v2) = (
        generate_oci_spec(&container_spec(), &spec_context(false)),
        generate_oci_spec(&container_spec(), &spec_context(true)),
    );
    assert_eq!(v2["linux"]["resources"]["unified"]["memory.swap.max"], "0");
    assert!(v1["linux"]["resources"].get("unified").is_none());
    let mut spec = container_spec();
    spec.resources.memory_limit = None;
    let unlimited = generate_oci_spec(&spec, &spec_context(true));
    assert_eq!(unlimited["linux"]["resources"]["unified"]["memory.oom.group"], "1");
    spec.resources.cpu_shares = Some(512);
    assert_eq!(
        generate_oci_spec(&spec, &spec_context(true))["linux"]["resources"]["unified"]["cpu.weight"],
        "20"
    );
    assert_eq!(generate_oci_spec(&spec, &spec_context(false))["linux"]["resources"]["cpu"]["shares"], 512);
    let has_mount = |v: &Value| v["mounts"].as_array().unwrap().iter().any(|m| m["type"] == "cgroup");
    assert!(has_mount(&v2) && !has_mount(&v1));
    assert!(v2["linux"]["namespaces"].to_string().contains("cgroup"));
}

#[test]
fn huge_pages_are_limited_for_each_size() {
    let mut spec = container_spec();
    spec.resources.huge_page_limits = [(2 << 20, 64 << 20)].into();
    let context = SpecContext { huge_page_sizes: vec![64 << 10, 2 << 20, 1 << 30], ..spec_context(true) };
    let config = generate_oci_spec(&spec, &context);
    assert_eq!(
        config["linux"]["resources"]["hugepageLimits"],
        json!([
            { "pageSize": "64KB", "limit": 0 },
            { "pageSize": "2MB", "limit": 64 << 20 },
            { "pageSize": "1GB", "limit": 0 },
        ])
    );
    serde_json::from_value::<oci_spec::runtime::Spec>(config).unwrap();
}

#[test]
fn mknod_capability_requires_device_rules() {
    let can_mknod = |allow_mknod| {
        let capabilities =
            container_capabilities(&container_spec(), &SpecContext { allow_mknod, ..spec_context(true) });
        capabilities.contains(&"CAP_MKNOD".into())
    };
    assert!(can_mknod(true) && !can_mknod(false));
}

#[test]
fn groups_of_the_image_can_be_ignored() {
    for (ignores_image_groups, expected) in [(false, json!([6, 9, 7])), (true, json!([6, 7]))] {
        let spec = ContainerSpec { ignores_image_groups, ..container_spec() };
        assert_eq!(oci_process(&spec, &spec_context(true), &[])["user"]["additionalGids"], expected);
    }
}

#[test]
fn recursive_read_only_mounts_use_option_rro() {
    let access_option = |read_only, recursive_read_only| {
        let mut spec = container_spec();
        spec.mounts = vec![Mount { read_only, recursive_read_only, ..Mount::default() }];
        let config = generate_oci_spec(&spec, &spec_context(true));
        config["mounts"].as_array().unwrap().last().unwrap()["options"][1].clone()
    };
    assert_eq!(
        [access_option(false, false), access_option(true, false), access_option(true, true)],
        ["rw", "ro", "rro"]
    );
}

#[test]
fn capabilities_are_added_and_dropped() {
    let capabilities_after = |change: fn(&mut ContainerSpec)| {
        let mut s = container_spec();
        change(&mut s);
        container_capabilities(&s, &spec_context(false))
    };
    assert!(!capabilities_after(|_| ()).contains(&"CAP_NET_ADMIN".into()));
    assert!(
        capabilities_after(|s| s.add_capabilities = vec!["net_admin".into()])
            .contains(&"CAP_NET_ADMIN".into())
    );
    assert_eq!(capabilities_after(|s| s.drop_capabilities = vec!["ALL".into()]), Vec::<String>::new());
    assert_eq!(
        capabilities_after(|s| {
            s.drop_capabilities = vec!["ALL".into()];
            s.add_capabilities = vec!["CHOWN".into(), "EVIL".into()];
        }),
        ["CAP_CHOWN"]
    );
    assert_eq!(capabilities_after(|s| s.privileged = true).len(), ALL_CAPABILITIES.len());
    let mut limited_context = spec_context(false);
    limited_context.available_capabilities.remove("CAP_SYS_RESOURCE");
    let mut privileged_spec = container_spec();
    privileged_spec.privileged = true;
    assert!(!container_capabilities(&privileged_spec, &limited_context).contains(&"CAP_SYS_RESOURCE".into()));
}
