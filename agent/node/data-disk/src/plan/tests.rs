use super::*;

/// The content of a directory or a disk. The number is the version of the node's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Content {
    Nothing,
    Partial,
    Data(u32),
    Placeholder,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Marker {
    None,
    Incomplete,
    Complete,
    Outdated,
}

/// A machine that executes the steps.
#[derive(Clone, Debug)]
struct Model {
    directory: Content,
    spare: Content,
    disk: Content,
    marker: Marker,
    has_moving_flag: bool,
    is_mounted: bool,
    is_running: bool,
    newest_version: u32,
}

impl Model {
    fn with_local_data() -> Self {
        Self {
            directory: Content::Data(1),
            spare: Content::Nothing,
            disk: Content::Nothing,
            marker: Marker::None,
            has_moving_flag: false,
            is_mounted: false,
            is_running: true,
            newest_version: 1,
        }
    }

    /// Executes a step, or only its beginning. A running node changes its data afterwards.
    fn execute(&mut self, step: MoveStep, is_complete: bool) {
        let result = |content| if is_complete { content } else { Content::Partial };
        match step {
            MoveStep::FormatDisk => {
                (self.disk, self.marker, self.has_moving_flag) = (Content::Nothing, Marker::None, false)
            }
            MoveStep::CopyToDisk => self.disk = result(self.directory),
            MoveStep::CopyToSpare => self.spare = result(self.disk),
            MoveStep::CreatePlaceholder => self.spare = result(Content::Placeholder),
            MoveStep::RemoveSpare => {
                let is_replaced = self.directory != Content::Placeholder || self.is_mounted;
                assert!(is_replaced, "the old data is kept until the disk is mounted");
                self.spare = result(Content::Nothing);
            }
            // The other steps are atomic.
            _ if !is_complete => {}
            MoveStep::StopNode => self.is_running = false,
            MoveStep::MarkIncomplete => self.marker = Marker::Incomplete,
            MoveStep::MarkComplete => self.marker = Marker::Complete,
            MoveStep::MarkOutdated => self.marker = Marker::Outdated,
            MoveStep::CreateMovingFlag => self.has_moving_flag = true,
            MoveStep::RemoveMovingFlag => self.has_moving_flag = false,
            MoveStep::RemoveDropIn => {}
            MoveStep::Exchange => {
                assert!(!self.is_mounted, "a mount point cannot be renamed");
                std::mem::swap(&mut self.directory, &mut self.spare);
            }
            MoveStep::MountInPlace => self.is_mounted = true,
            MoveStep::UnmountInPlace => self.is_mounted = false,
            MoveStep::RemovePlaceholder => self.directory = Content::Nothing,
            MoveStep::RequireNoNodeData
            | MoveStep::MountAside
            | MoveStep::UnmountAside
            | MoveStep::MoveLogs => {}
        }
        if self.is_running && self.visible_content() != Content::Nothing {
            self.write();
        }
    }

    fn visible_content(&self) -> Content {
        if self.is_mounted { self.disk } else { self.directory }
    }

    fn write(&mut self) {
        assert_eq!(self.visible_content(), Content::Data(self.newest_version), "{self:?}");
        self.newest_version += 1;
        *(if self.is_mounted { &mut self.disk } else { &mut self.directory }) =
            Content::Data(self.newest_version);
    }

    fn boot(&mut self) {
        (self.is_mounted, self.is_running) = (self.directory == Content::Placeholder, true);
        if self.is_mounted {
            assert_eq!(self.marker, Marker::Complete);
            (self.spare, self.has_moving_flag) = (Content::Nothing, false);
        }
    }

    /// Returns the machine after each possible power cut and the next boot. The last one has completed the move.
    fn after_power_cuts(&self, steps: &[MoveStep]) -> Vec<Self> {
        let (mut model, mut results) = (self.clone(), Vec::new());
        for step in steps {
            let mut interrupted_model = model.clone();
            interrupted_model.execute(*step, false);
            model.execute(*step, true);
            results.extend([interrupted_model, model.clone()]);
        }
        results.iter_mut().for_each(Self::boot);
        results
    }
}

/// Interrupts a move everywhere, and then the move that the user would start next.
fn check_moves(model: &Model, remaining_moves: u32) {
    let kind = if model.is_mounted { MoveKind::Undo } else { MoveKind::Format };
    let results = model.after_power_cuts(kind.steps());
    assert_eq!(results.last().unwrap().is_mounted, !model.is_mounted);
    for mut result in results {
        result.write();
        let is_adoptable = result.marker == Marker::Complete && !result.has_moving_flag;
        assert_eq!(
            is_adoptable, result.is_mounted,
            "only a disk with the newest data is adopted: {result:?}"
        );
        if remaining_moves > 1 {
            check_moves(&result, remaining_moves - 1);
        }
    }
}

#[test]
fn no_power_cut_loses_data() {
    check_moves(&Model::with_local_data(), 3);
}

#[test]
fn no_power_cut_during_an_adoption_changes_the_disk() {
    let (directory, disk) = (Content::Nothing, Content::Data(1));
    let model = Model { directory, disk, marker: Marker::Complete, ..Model::with_local_data() };
    let results = model.after_power_cuts(MoveKind::Adopt.steps());
    assert!(results.iter().all(|result| result.disk == disk && result.marker == Marker::Complete));
    assert_eq!(results.last().unwrap().visible_content(), disk);
}

#[test]
#[should_panic(expected = "assertion")]
fn model_detects_a_copy_of_a_running_node() {
    let mut steps = MoveKind::Format.steps().to_vec();
    let index = steps.iter().position(|step| *step == MoveStep::StopNode).unwrap();
    steps.swap(index, index + 1);
    Model::with_local_data().after_power_cuts(&steps).iter_mut().for_each(Model::write);
}

#[test]
fn data_is_only_erased_with_permission() {
    use ErasePermission::{Everything, Nothing, OtherData};
    let choose = |content: &DiskContent, has_data, permission| {
        choose_move(content, MovingNode { name: "a", has_data }, permission)
    };
    let data_of = |node: &str| DiskContent::NodeData { node: node.to_owned(), uuid: String::new() };
    let (other, protected) = (DiskContent::Other("exfat".into()), DiskContent::Protected("damaged".into()));
    assert_eq!(choose(&DiskContent::Nothing, true, Nothing), Ok(MoveKind::Format));
    assert_eq!(choose(&other, true, Nothing), Err(DiskRefusal::HasOtherData("exfat".into())));
    assert_eq!(choose(&other, true, OtherData), Ok(MoveKind::Format));
    for permission in [Nothing, OtherData] {
        assert!(choose(&protected, false, permission).is_err());
        assert_eq!(choose(&data_of("a"), false, permission), Ok(MoveKind::Adopt));
        assert_eq!(choose(&data_of("a"), true, permission), Err(DiskRefusal::BothHaveData));
        assert_eq!(
            choose(&data_of("b"), false, permission),
            Err(DiskRefusal::BelongsToOtherNode("b".into()))
        );
    }
    assert_eq!(choose(&data_of("b"), true, Everything), Ok(MoveKind::Format));
}
