//! Installs updates on cards that lose power or data.

use proptest::prelude::*;

use super::*;

/// A card that loses power after `writes_left` writes. The next write is incomplete, and a part of the
/// unsynced data is lost.
struct CardWithPowerCut<'a> {
    card: MountedCard,
    test_card: &'a UpgradeTestCard,
    writes_left: usize,
    /// What was written since the last sync.
    unsynced_root_writes: Vec<(Slot, u64, usize)>,
    unsynced_boot_files: Vec<PathBuf>,
}

impl<'a> CardWithPowerCut<'a> {
    fn new(test_card: &'a UpgradeTestCard, writes_left: usize) -> Self {
        Self {
            card: test_card.open_card(),
            test_card,
            writes_left,
            unsynced_root_writes: Vec::new(),
            unsynced_boot_files: Vec::new(),
        }
    }

    fn count_write(&mut self) -> io::Result<()> {
        if self.writes_left == 0 {
            self.lose_unsynced_writes();
            return Err(io::Error::other("power cut"));
        }
        self.writes_left -= 1;
        Ok(())
    }

    /// Destroys every second write that was not synced.
    fn lose_unsynced_writes(&mut self) {
        for (slot, offset, len) in std::mem::take(&mut self.unsynced_root_writes).into_iter().step_by(2) {
            self.card.write_root_partition(slot, offset, &vec![0; len]).unwrap();
        }
        for path in std::mem::take(&mut self.unsynced_boot_files).into_iter().step_by(2) {
            fs::write(path, b"lost").unwrap();
        }
    }
}

impl CardStorage for CardWithPowerCut<'_> {
    fn read_state(&mut self) -> io::Result<Option<BootState>> {
        self.card.read_state()
    }

    fn write_state(&mut self, state: &BootState) -> io::Result<()> {
        if self.writes_left == 0 {
            let (offset, block) = state.encode();
            let disk = fs::OpenOptions::new().write(true).open(self.test_card.image_path()).unwrap();
            disk.write_all_at(&block[..20], offset).unwrap();
        }
        self.count_write()?;
        self.card.write_state(state)
    }

    fn select_slot(&mut self, slot: Slot) -> io::Result<()> {
        self.count_write()?;
        self.card.select_slot(slot)
    }

    fn slot_capacity(&mut self, slot: Slot) -> io::Result<SlotCapacity> {
        self.card.slot_capacity(slot)
    }

    fn supports_tryboot(&mut self, slot: Slot) -> bool {
        self.card.supports_tryboot(slot)
    }

    fn read_cmdline(&mut self, slot: Slot) -> io::Result<String> {
        self.card.read_cmdline(slot)
    }

    fn clear_boot_files(&mut self, slot: Slot) -> io::Result<()> {
        self.count_write()?;
        self.card.clear_boot_files(slot)
    }

    fn write_boot_file(&mut self, slot: Slot, path: &str, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let half = if self.writes_left == 0 { &bytes[..bytes.len() / 2] } else { bytes };
        self.card.write_boot_file(slot, path, offset, half)?;
        self.unsynced_boot_files.push(self.test_card.boot_path().join(slot.boot_directory()).join(path));
        self.count_write()
    }

    fn write_root_partition(&mut self, slot: Slot, offset: u64, bytes: &[u8]) -> io::Result<()> {
        // Smaller writes than those of the installer: there are more moments for a power cut.
        for (index, piece) in bytes.chunks(50_000).enumerate() {
            let piece_offset = offset + index as u64 * 50_000;
            self.card.write_root_partition(slot, piece_offset, piece)?;
            self.unsynced_root_writes.push((slot, piece_offset, piece.len()));
            self.count_write()?;
        }
        Ok(())
    }

    fn sync_slot(&mut self, slot: Slot) -> io::Result<()> {
        self.count_write()?;
        self.unsynced_root_writes.clear();
        self.unsynced_boot_files.clear();
        self.card.sync_slot(slot)
    }

    fn measure_on_card(&mut self, slot: Slot, file: &BundleFile) -> io::Result<BundleFile> {
        self.card.measure_on_card(slot, file)
    }
}

#[test]
fn power_cut_at_any_write_leaves_a_bootable_card() {
    let test_card = UpgradeTestCard::new();
    let mut cuts = 0;
    for writes_left in 0.. {
        test_card.reset();
        let mut card = CardWithPowerCut::new(&test_card, writes_left);
        let is_installed = install_version(&test_card, &mut card, 2, Slot::A).is_ok();
        drop(card);
        let expected = if is_installed { (Slot::B, 2) } else { (Slot::A, 1) };
        assert_eq!(test_card.boot_card(), expected, "cut after {writes_left} writes");
        if is_installed {
            break;
        }
        cuts += 1;
        // The next update succeeds.
        install_version(&test_card, &mut test_card.open_card(), 3, Slot::A).unwrap();
        assert_eq!(test_card.boot_card(), (Slot::B, 3), "cut after {writes_left} writes");
    }
    assert!(cuts > 12, "{cuts}");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]

    /// The card always boots, whatever sequence of updates, commits, fallbacks and power cuts it has.
    #[test]
    fn card_boots_after_random_power_cuts(steps in proptest::collection::vec((0..4_u8, 0..24_usize), 1..8)) {
        let test_card = UpgradeTestCard::new();
        let (mut running, mut version) = test_card.boot_card();
        for (kind, writes_left) in steps {
            let mut card = CardWithPowerCut::new(&test_card, writes_left);
            let next = version % 4 + 1;
            let _ = match kind {
                0 => select_other_slot(&mut card, running).map(|_| ()),
                1 => commit_running_slot(&mut card, running).map(|_| ()),
                _ => {
                    let mut system = running_system(running);
                    system.allow_older = true;
                    install_bundle(test_card.create_bundle(next).as_slice(), &test_card.keys, &system, &mut card, &mut |_, _| {}).map(|_| ())
                }
            };
            drop(card);
            (running, version) = test_card.boot_card();
        }
    }
}

/// A counterfeit card, which accepts all data and stores only half of it.
struct CounterfeitCard(MountedCard);

impl CardStorage for CounterfeitCard {
    fn read_state(&mut self) -> io::Result<Option<BootState>> {
        self.0.read_state()
    }
    fn write_state(&mut self, state: &BootState) -> io::Result<()> {
        self.0.write_state(state)
    }
    fn select_slot(&mut self, slot: Slot) -> io::Result<()> {
        self.0.select_slot(slot)
    }
    fn slot_capacity(&mut self, slot: Slot) -> io::Result<SlotCapacity> {
        self.0.slot_capacity(slot)
    }
    fn supports_tryboot(&mut self, slot: Slot) -> bool {
        self.0.supports_tryboot(slot)
    }
    fn read_cmdline(&mut self, slot: Slot) -> io::Result<String> {
        self.0.read_cmdline(slot)
    }
    fn clear_boot_files(&mut self, slot: Slot) -> io::Result<()> {
        self.0.clear_boot_files(slot)
    }
    fn write_boot_file(&mut self, slot: Slot, path: &str, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.write_boot_file(slot, path, offset, bytes)
    }
    fn write_root_partition(&mut self, slot: Slot, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.write_root_partition(slot, offset, &bytes[..bytes.len() / 2])
    }
    fn sync_slot(&mut self, slot: Slot) -> io::Result<()> {
        self.0.sync_slot(slot)
    }
    fn measure_on_card(&mut self, slot: Slot, file: &BundleFile) -> io::Result<BundleFile> {
        self.0.measure_on_card(slot, file)
    }
}

#[test]
fn counterfeit_card_is_detected() {
    let test_card = UpgradeTestCard::new();
    let mut card = CounterfeitCard(test_card.open_card());
    let error = install_version(&test_card, &mut card, 2, Slot::A).unwrap_err().to_string();
    drop(card);
    assert!(error.contains("root.squashfs") && error.contains("replace it"), "{error}");
    assert_eq!(test_card.boot_card(), (Slot::A, 1));
}
