//! Sizes as text.

/// Formats a size in binary units, such as `312 KiB` or `3.7 GiB`. It is rounded down.
pub fn format_size(bytes: u64) -> String {
    let with_tenths = |unit_bytes: u128, unit: &str| {
        let tenths = u128::from(bytes) * 10 / unit_bytes;
        format!("{}.{} {unit}", tenths / 10, tenths % 10)
    };
    match bytes.checked_ilog2() {
        None => "0 B".to_owned(),
        Some(..10) => format!("{bytes} B"),
        Some(10..20) => format!("{} KiB", bytes >> 10),
        Some(_) if bytes < 10 << 20 => with_tenths(1 << 20, "MiB"),
        Some(20..30) => format!("{} MiB", bytes >> 20),
        Some(_) => with_tenths(1 << 30, "GiB"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_shown_in_binary_units() {
        let sizes = [0, 1023, 312 << 10, 1945 << 10, 45 << 20, 3 << 29].map(format_size);
        assert_eq!(sizes, ["0 B", "1023 B", "312 KiB", "1.8 MiB", "45 MiB", "1.5 GiB"]);
    }
}
