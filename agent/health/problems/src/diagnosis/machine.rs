//! Judges the sensors of a machine: what the page shows beside its name, and what needs attention.

use machine_monitor::{MachineReport, MountedDisk, PowerAlarm, StorageHealth};
use problem_kinds::{NodeFault, PhysicalTask, ProblemKind, Remedy, as_sentence};

use super::Diagnosis;
use crate::rows::StatusStyle;
use crate::text::MAX_LIST_ITEMS;

/// In degrees Celsius.
const WARM_TEMPERATURE: f64 = 70.0;

/// One property of a machine.
#[derive(Clone, Debug, PartialEq)]
pub struct MachineCondition {
    /// A few words, such as `48 °C`.
    pub text: String,
    pub style: StatusStyle,
    /// Set if an administrator has to do something.
    pub problem: Option<Diagnosis>,
    /// Identifies the problem while its text changes. It is empty without a problem.
    pub check: String,
}

impl MachineCondition {
    fn good(text: impl Into<String>) -> Self {
        Self { text: text.into(), style: StatusStyle::Healthy, problem: None, check: String::new() }
    }

    fn unknown(sensor: &str) -> Self {
        Self {
            text: format!("{sensor} unknown"),
            style: StatusStyle::Inactive,
            problem: None,
            check: String::new(),
        }
    }

    fn problem(kind: ProblemKind, text: impl Into<String>, explanation: &str, remedy: Remedy) -> Self {
        let problem = Some(Diagnosis::new(explanation, remedy));
        Self { text: text.into(), style: StatusStyle::Problem, problem, check: kind.reason().to_owned() }
    }
}

/// Returns what the machine's sensors say. Temperature, power and clock are always listed, also if unknown.
pub fn machine_conditions(report: &MachineReport) -> Vec<MachineCondition> {
    let temperature =
        report.temperature_celsius.map(|degrees| temperature_condition(degrees, report.is_too_hot()));
    let voltage = report.under_voltage.map(voltage_condition);
    let throttling = report.throttling.filter(|alarm| alarm.is_active).map(|_| MachineCondition {
        text: "CPU slowed down".to_owned(),
        style: StatusStyle::InProgress,
        // The voltage and the temperature are the causes, and have explanations.
        problem: None,
        check: String::new(),
    });
    let clock = report.is_clock_synchronized.map(clock_condition);
    let conditions = [
        temperature.or_else(|| Some(MachineCondition::unknown("temperature"))),
        voltage.or_else(|| Some(MachineCondition::unknown("power"))),
        throttling,
        clock.or_else(|| Some(MachineCondition::unknown("clock"))),
    ];
    let conditions = conditions.into_iter().flatten().chain(storage_conditions(&report.storage));
    report.faults.iter().map(fault_condition).chain(conditions).collect()
}

pub fn diagnose_fault(fault: &NodeFault) -> Diagnosis {
    Diagnosis::new(as_sentence(&fault.message), fault.remedy()).with_severity(fault.severity())
}

fn fault_condition(fault: &NodeFault) -> MachineCondition {
    let style = if fault.is_warning() { StatusStyle::InProgress } else { StatusStyle::Problem };
    MachineCondition {
        text: fault.name.clone(),
        style,
        problem: Some(diagnose_fault(fault)),
        check: fault.name.clone(),
    }
}

fn temperature_condition(temperature: f64, is_too_hot: bool) -> MachineCondition {
    let text = format!("{temperature:.0} °C");
    if is_too_hot {
        return MachineCondition::problem(
            ProblemKind::TooHot,
            text,
            "The machine is so hot that its firmware slows down the CPU.",
            Remedy::new().physical(
                "Add a heat sink or a fan, or leave more space around the board",
                PhysicalTask::ImproveCooling,
            ),
        );
    }
    let style = if temperature >= WARM_TEMPERATURE { StatusStyle::InProgress } else { StatusStyle::Healthy };
    MachineCondition { style, ..MachineCondition::good(text) }
}

fn voltage_condition(alarm: PowerAlarm) -> MachineCondition {
    const NEXT_STEP: &str = "Use the power supply that is made for this board and a short, thick cable. Give USB disks their own power.";
    match alarm {
        PowerAlarm { is_active: true, .. } => MachineCondition::problem(
            ProblemKind::UnderVoltage,
            "voltage too low",
            "The power supply is too weak. The node can crash, and its card can lose data.",
            Remedy::new().physical(NEXT_STEP, PhysicalTask::ReplacePowerSupply),
        ),
        PowerAlarm { has_occurred: true, .. } => MachineCondition::problem(
            ProblemKind::UnderVoltage,
            "voltage was too low",
            "The power supply was too weak at times since the node started.",
            Remedy::new().physical(NEXT_STEP, PhysicalTask::ReplacePowerSupply),
        ),
        _ => MachineCondition::good("power ok"),
    }
}

fn clock_condition(is_synchronized: bool) -> MachineCondition {
    if is_synchronized {
        return MachineCondition::good("clock ok");
    }
    MachineCondition::problem(
        ProblemKind::NoTimeServer,
        "clock not set",
        "No time server sets the clock. The time of the node can be wrong.",
        Remedy::new()
            .physical("Allow UDP port 123 to the internet", PhysicalTask::ConfigureRouter)
            .correct_file(
                "Or name a server of your network with `NTP=` in /etc/systemd/timesyncd.conf",
                "/etc/systemd/timesyncd.conf",
            ),
    )
}

fn faulty_disk_condition(disk: &MountedDisk) -> MachineCondition {
    let mut remedy = Remedy::new().advise("Check that the data on it has a backup or a copy");
    remedy = remedy.run("Restart the node, which checks its file systems", "reboot");
    if !disk.has_system && !disk.has_data_directory {
        remedy = remedy.advise("If the errors stay, unmount the disk, and repair it with e2fsck");
    }
    let (kind, text, state) = match (disk.is_read_only, disk.errors) {
        (true, _) => (ProblemKind::ReadOnlyDisk, "disk is read-only".to_owned(), "has become read-only"),
        (false, count) => {
            let text = format!("{count} disk error{}", if count == 1 { "" } else { "s" });
            (ProblemKind::FileSystemErrors, text, "has errors in its file system")
        }
    };
    MachineCondition::problem(
        kind,
        text,
        &format!("The {disk} {state}."),
        remedy.followed_by(disk.replacement_remedy()),
    )
}

fn storage_conditions(storage: &StorageHealth) -> Vec<MachineCondition> {
    const REPLACE_STORAGE: &str =
        "Move the volumes of this node, and replace its storage: see \"Recover from a loss\" in the manual.";
    let mut conditions: Vec<_> =
        storage.faulty_disks.iter().take(MAX_LIST_ITEMS).map(faulty_disk_condition).collect();
    if storage.is_worn_out() {
        conditions.push(MachineCondition::problem(
            ProblemKind::EmmcWear,
            "eMMC worn out",
            "The eMMC chip has nearly reached the end of its life time.",
            Remedy::new().physical(REPLACE_STORAGE, PhysicalTask::ReplaceCard),
        ));
    } else if let Some(percent) = storage.used_life_percent {
        conditions.push(MachineCondition::good(format!("eMMC {percent} % worn")));
    }
    conditions
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the known conditions, and whether each is a problem.
    fn texts(report: &MachineReport) -> Vec<(String, bool)> {
        let conditions = machine_conditions(report).into_iter();
        let conditions = conditions.filter(|condition| condition.style != StatusStyle::Inactive);
        conditions.map(|condition| (condition.text, condition.problem.is_some())).collect()
    }

    #[test]
    fn machine_without_sensors_is_unknown() {
        let expected = ["temperature", "power", "clock"].map(MachineCondition::unknown);
        assert_eq!(machine_conditions(&MachineReport::default()), expected);
    }

    #[test]
    fn each_sensor_has_a_condition() {
        let alarm = |is_active, has_occurred| Some(PowerAlarm { is_active, has_occurred });
        let storage = |storage| MachineReport { storage, ..MachineReport::default() };
        let emmc = |percent| StorageHealth { used_life_percent: Some(percent), ..StorageHealth::default() };
        for (report, text, is_problem) in [
            (MachineReport { temperature_celsius: Some(48.6), ..MachineReport::default() }, "49 °C", false),
            (MachineReport { temperature_celsius: Some(82.0), ..MachineReport::default() }, "82 °C", true),
            (
                MachineReport { under_voltage: alarm(false, false), ..MachineReport::default() },
                "power ok",
                false,
            ),
            (
                MachineReport { under_voltage: alarm(true, true), ..MachineReport::default() },
                "voltage too low",
                true,
            ),
            (
                MachineReport { under_voltage: alarm(false, true), ..MachineReport::default() },
                "voltage was too low",
                true,
            ),
            (
                MachineReport { throttling: alarm(true, true), ..MachineReport::default() },
                "CPU slowed down",
                false,
            ),
            (
                MachineReport { is_clock_synchronized: Some(true), ..MachineReport::default() },
                "clock ok",
                false,
            ),
            (
                MachineReport { is_clock_synchronized: Some(false), ..MachineReport::default() },
                "clock not set",
                true,
            ),
            (storage(emmc(30)), "eMMC 30 % worn", false),
            (storage(emmc(90)), "eMMC worn out", true),
            (
                storage(StorageHealth { are_spare_blocks_low: Some(true), ..StorageHealth::default() }),
                "eMMC worn out",
                true,
            ),
            (
                storage(StorageHealth {
                    faulty_disks: vec![MountedDisk { errors: 1, ..MountedDisk::default() }],
                    ..StorageHealth::default()
                }),
                "1 disk error",
                true,
            ),
            (
                storage(StorageHealth {
                    faulty_disks: vec![MountedDisk {
                        is_read_only: true,
                        has_data_directory: true,
                        ..MountedDisk::default()
                    }],
                    ..StorageHealth::default()
                }),
                "disk is read-only",
                true,
            ),
        ] {
            assert_eq!(texts(&report), [(text.to_owned(), is_problem)]);
        }
        let report = MachineReport { throttling: alarm(false, true), ..MachineReport::default() };
        assert!(texts(&report).is_empty(), "the CPU has its normal speed again");
    }
}
