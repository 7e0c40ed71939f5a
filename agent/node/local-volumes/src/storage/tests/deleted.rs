//! Deleted volumes on real files.

use volume_rules::{NodeData, VolumeSurvey, new_undeletion};

use super::*;

impl TestNode {
    /// Does what a node does when the leader deletes a volume.
    fn reclaim(&self, name: &str) {
        let mut reclaimed = self.volumes.describe_reclaimed(name, None);
        "home/db".clone_into(&mut reclaimed.volume.claim);
        self.volumes.reclaim_directory(&reclaimed).unwrap();
        self.volumes.reclaim_copy(&reclaimed).unwrap();
    }

    fn list_deleted(&self) -> Vec<String> {
        self.volumes.directories.list_deleted_data().into_iter().map(|stored| stored.volume).collect()
    }

    /// Returns a volume whose transfer takes the node's only data.
    fn request_undeletion(&self, name: &str) -> LocalVolume {
        let mut data = self.volumes.directories.list_stored_volumes().into_iter();
        let stored = data.find(|stored| stored.path.starts_with(self.state.path())).unwrap();
        let volume = LocalVolume { name: name.to_owned(), transfer: None, ..volume(5) };
        let transfer = new_undeletion(
            String::new(),
            &VolumeSurvey::default(),
            &volume,
            &NodeData { node: String::new(), stored },
        );
        LocalVolume { transfer: Some(transfer), ..volume }
    }

    fn activate_over_new_data(&self, volume: &LocalVolume) -> Result<String, LocalVolumeError> {
        let directory = self.directory.with_file_name(&volume.name);
        fs::create_dir(&directory).and_then(|()| fs::write(directory.join("file"), "new")).unwrap();
        self.volumes.with_keeper(volume, &directory, |keeper| keeper.activate(volume))?;
        Ok(fs::read_to_string(directory.join("file")).unwrap())
    }

    fn erase_oldest(&self) -> bool {
        let data = self.volumes.measure_deleted_volumes(self.state.path().metadata().unwrap().dev());
        data.first().map(|data| self.volumes.erase_for_space(&data.path).unwrap()).is_some()
    }
}

fn create_copied_volume() -> [TestNode; 2] {
    let nodes = [TestNode::new(), TestNode::new()];
    nodes[0].write("file", "earlier");
    nodes[0].copy_to(&nodes[1], 0).unwrap();
    nodes
}

#[test]
fn directory_and_copy_come_back_and_new_data_is_kept() {
    // A restored backup brings back the same volume. A node that was removed has not seen the deletion.
    for (name, has_seen_deletion) in [("pvc-2", true), ("pvc-1", true), ("pvc-2", false)] {
        for node in create_copied_volume() {
            if has_seen_deletion {
                node.reclaim("pvc-1");
                assert!(!node.directory.exists() && node.list_deleted() == ["pvc-1"]);
            }
            assert_eq!(node.activate_over_new_data(&node.request_undeletion(name)).unwrap(), "earlier");
            assert!(!node.erase_oldest());
            assert_eq!(fs::read_to_string(node.list_replaced()[0].join("file")).unwrap(), "new");
        }
    }
}

#[test]
fn replaced_directory_comes_back() {
    let node = TestNode::new();
    node.write("file", "earlier");
    node.volumes.files(&volume(0), &node.directory).put_directory_aside().unwrap();
    assert_eq!(node.activate_over_new_data(&node.request_undeletion("pvc-1")).unwrap(), "earlier");
    let [replaced] = &node.list_replaced()[..] else { panic!("{:?}", node.list_replaced()) };
    assert_eq!(replaced.extension().unwrap(), "epoch-5");
    assert_eq!(fs::read_to_string(replaced.join("file")).unwrap(), "new");
}

#[test]
fn undeletion_of_erased_data_changes_nothing() {
    for node in create_copied_volume() {
        node.reclaim("pvc-1");
        let volume = node.request_undeletion("pvc-2");
        assert!(node.erase_oldest());
        assert_eq!(node.volumes.list_early_erasures().len(), 1);
        assert_eq!(refusal(node.activate_over_new_data(&volume)), VolumeRefusal::DataMissing);
        assert!(node.list_replaced().is_empty());
    }
}

#[test]
fn cluster_can_opt_out() {
    for node in create_copied_volume() {
        node.volumes.follow_cluster_setting(|| false);
        node.reclaim("pvc-1");
        let data = node.volumes.directories.list_stored_volumes();
        assert!(!data.iter().any(|stored| stored.path.starts_with(node.state.path())), "{data:?}");
    }
}

#[test]
fn hours_decide_what_is_erased_and_the_clock_does_not() {
    let node = TestNode::new();
    let run_hours = |count| {
        // Each hour has a new agent.
        (0..count).for_each(|_| LocalVolumes::new(node.state.path()).count_retention_hour().unwrap());
        node.volumes.erase_expired_data().unwrap();
    };
    for name in
        ["pvc-4.7.deleted", "pvc-3.99999999999.deleted", "pvc-2.5.deleted", "pvc-1.1", "pvc-5.a.erasing"]
    {
        fs::create_dir_all(node.directory.with_file_name(REPLACED_DIR).join(name).join("files")).unwrap();
        run_hours(1);
    }
    node.volumes.hold_deleted_data("pvc-4.7.deleted").unwrap();
    assert!(node.volumes.hold_deleted_data("pvc-1.1").is_err());
    assert_eq!(node.volumes.measure_deleted_volumes(node.state.path().metadata().unwrap().dev()).len(), 2);
    assert!(node.volumes.measure_deleted_volumes(u64::MAX).is_empty(), "another disk");
    assert!(node.erase_oldest());
    assert_eq!(node.list_deleted(), ["pvc-2", "pvc-4"]);
    run_hours(7 * 24 - 3);
    assert_eq!(node.list_deleted(), ["pvc-2"]);
    run_hours(1);
    assert!(matches!(&node.list_replaced()[..], [path] if path.ends_with("pvc-1.1")));
}
