//! Tests with bind mounts in place of the mounts of a driver.

use rustix::mount::{MountPropagationFlags, mount_bind, mount_change};
use rustix::thread::UnshareFlags;

use super::*;

/// Must be called before the runtime starts a thread, because only later threads inherit the namespace.
fn enter_private_mount_namespace() {
    // SAFETY: `NEWNS` does not affect file descriptors, and only this thread changes its namespace.
    #[allow(unsafe_code)]
    unsafe { rustix::thread::unshare_unsafe(UnshareFlags::FS | UnshareFlags::NEWNS) }.unwrap();
    mount_change("/", MountPropagationFlags::REC | MountPropagationFlags::PRIVATE).unwrap();
}

/// Mounts a directory with a user's file at the staging path and at the target of the pod `a`. The target of a block
/// volume gets only the file, which stands for the device. Returns the path of the file.
fn mount_share(node: &TestNode) -> PathBuf {
    let (share, target) = (node.directory.path().join("share"), node.target(Some("a")));
    let file = create_user_file(&share);
    mount_bind(&share, node.target(None)).unwrap();
    if node.volume_mode == VolumeMode::Block {
        fs::write(&target, "").unwrap();
        mount_bind(&file, &target).unwrap();
    } else {
        fs::create_dir_all(&target).unwrap();
        mount_bind(&share, &target).unwrap();
    }
    file
}

#[tokio::test]
async fn volume_that_the_driver_has_left_mounted_keeps_its_files_and_records() {
    enter_private_mount_namespace();
    for (volume_mode, code) in [
        (VolumeMode::Filesystem, None),
        (VolumeMode::Filesystem, Some(Code::NotFound)),
        (VolumeMode::Block, None),
    ] {
        let node = TestNode::with_pods(volume_mode, &["a"]).await;
        let file = mount_share(&node);
        node.fail_calls_with(code);
        for (pod_uid, expected_records) in [(Some("a"), "a staged"), (None, "staged")] {
            let (result, target) = (node.manager.unmount_pod_volumes("a").await, node.target(pod_uid));
            assert!(matches!(&result, Err(CsiError::StillMounted(path)) if *path == target), "{result:?}");
            assert_eq!(node.saved_records(), expected_records);
            assert_eq!(node.has_requested_unstage(), pod_uid.is_none());
            sys::unmount_below(&target).unwrap();
        }
        node.manager.unmount_pod_volumes("a").await.unwrap();
        assert_eq!(node.saved_records(), "");
        assert_eq!(fs::read_to_string(file).unwrap(), "cat");
    }
}

#[tokio::test]
async fn forced_unmount_removes_mounts_and_directories_but_no_file_of_a_volume() {
    enter_private_mount_namespace();
    for volume_mode in [VolumeMode::Filesystem, VolumeMode::Block] {
        let node = TestNode::with_pods(volume_mode, &["a"]).await;
        let file = mount_share(&node);
        let errors = force_unmount_all(&node.root);
        assert!(errors.is_empty(), "{errors:?}");
        remove_empty_directories(&node.root);
        assert!(!node.root.exists());
        assert_eq!(fs::read_to_string(file).unwrap(), "cat");
    }
}

#[tokio::test]
async fn volume_with_a_damaged_or_missing_record_stays_mounted() {
    enter_private_mount_namespace();
    // The last record is that of an upstream kubelet.
    for text in [None, Some("{"), Some(r#"{"driverName": "nas", "volumeHandle": "abc", "specVolID": "pv"}"#)]
    {
        let mut node = TestNode::with_pods(VolumeMode::Filesystem, &["a"]).await;
        mount_share(&node);
        for pod_uid in [Some("a"), None] {
            let path = node.record(pod_uid).directory(&node.root).join("vol_data.json");
            match text {
                Some(text) => fs::write(path, text).unwrap(),
                None => fs::remove_file(path).unwrap(),
            }
        }
        node.restart().await;
        node.manager.unmount_pod_volumes("a").await.unwrap();
        assert!(force_unmount_all(&node.root).is_empty());
        remove_empty_directories(&node.root);
        assert!(node.target(Some("a")).join("photo").exists() && node.target(None).join("photo").exists());

        node.mount("a").await.unwrap();
        assert_eq!(node.saved_records(), "a staged");
        assert!(node.target(Some("a")).join("photo").exists() && node.target(None).join("photo").exists());
    }
}
