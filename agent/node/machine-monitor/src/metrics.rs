//! The metrics of the machine. Those that Prometheus' node exporter also has are named as there. A value that
//! cannot be measured has no sample.

use prometheus_text::{MetricDescriptor, MetricsText};

use crate::MachineReport;

impl MachineReport {
    pub fn append_metrics(&self, text: &mut MetricsText) {
        let amounts = &self.amounts;
        for (metric, value) in [
            (
                MetricDescriptor::gauge("node_memory_MemTotal_bytes", "Size of the memory."),
                amounts.memory_bytes,
            ),
            (
                MetricDescriptor::gauge(
                    "node_memory_MemAvailable_bytes",
                    "Memory that programs can still use.",
                ),
                amounts.available_memory_bytes,
            ),
            (
                MetricDescriptor::gauge(
                    "node_filesystem_size_bytes",
                    "Size of the file system with the agent's state.",
                ),
                amounts.disk_bytes,
            ),
            (
                MetricDescriptor::gauge(
                    "node_filesystem_avail_bytes",
                    "Space that is available in this file system.",
                ),
                amounts.available_disk_bytes,
            ),
            (
                MetricDescriptor::gauge(
                    "node_filesystem_readonly",
                    "1 if this file system cannot be written.",
                ),
                self.storage.is_read_only.map(u64::from),
            ),
            (
                MetricDescriptor::counter(
                    "node_network_receive_bytes_total",
                    "Bytes received from the machine's network.",
                ),
                amounts.received_bytes,
            ),
            (
                MetricDescriptor::counter(
                    "node_network_transmit_bytes_total",
                    "Bytes sent to the machine's network.",
                ),
                amounts.sent_bytes,
            ),
            (
                MetricDescriptor::gauge(
                    "bramble_file_system_errors",
                    "Errors that ext4 has found on the disks.",
                ),
                self.storage.file_system_errors,
            ),
        ] {
            if let Some(value) = value {
                text.append_value(metric, value as f64);
            }
        }
        let flag = |value: Option<bool>| value.map(|value| f64::from(u8::from(value)));
        let is_active = |alarm: Option<crate::PowerAlarm>| flag(alarm.map(|alarm| alarm.is_active));
        for (name, help, value) in [
            (
                "node_thermal_zone_temp",
                "Temperature of the hottest sensor in Celsius.",
                self.temperature_celsius,
            ),
            (
                "node_timex_sync_status",
                "1 if a time server sets the clock.",
                flag(self.is_clock_synchronized),
            ),
            ("bramble_under_voltage", "1 while the power supply is too weak.", is_active(self.under_voltage)),
            ("bramble_throttled", "1 while the firmware slows down the CPU.", is_active(self.throttling)),
            (
                "bramble_storage_life_used_ratio",
                "Used part of an eMMC chip's life time.",
                self.storage.used_life_percent.map(|percent| f64::from(percent) / 100.0),
            ),
        ] {
            if let Some(value) = value {
                text.append_value(MetricDescriptor::gauge(name, help), value);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use compatibility::metrics_docs;

    use super::*;
    use crate::{PowerAlarm, StorageHealth};

    #[test]
    fn documentation_lists_every_metric_of_the_machine() {
        let report = MachineReport {
            temperature_celsius: Some(48.5),
            under_voltage: Some(PowerAlarm { is_active: true, has_occurred: true }),
            throttling: Some(PowerAlarm::default()),
            is_clock_synchronized: Some(true),
            storage: StorageHealth {
                used_life_percent: Some(30),
                are_spare_blocks_low: None,
                file_system_errors: Some(0),
                is_read_only: Some(false),
                faulty_disks: Vec::new(),
            },
            amounts: MachineReport::read(Path::new("/"), Path::new("/")).amounts,
            ..MachineReport::default()
        };
        let mut text = MetricsText::default();
        report.append_metrics(&mut text);
        let text = text.into_string();
        metrics_docs::assert_documented("Machine", &text);
        for line in
            ["node_thermal_zone_temp 48.5", "bramble_under_voltage 1", "bramble_storage_life_used_ratio 0.3"]
        {
            assert!(text.lines().any(|sample| sample == line), "{line} is not in\n{text}");
        }
        let mut text = MetricsText::default();
        MachineReport::default().append_metrics(&mut text);
        assert_eq!(text.into_string(), "", "nothing was measured");
    }
}
