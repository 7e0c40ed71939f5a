//! The arguments that `[hardware]` of `bramble.toml` adds to the kernel command line of a slot.
//!
//! They follow a marker at the end of the line, so that an update can tell them from those of the image.

/// Linux ignores an unknown parameter with a dot in its name.
pub const ADDED_ARGUMENTS_MARKER: &str = "bramble.hardware";

/// The firmware reads only the first line of `cmdline.txt`.
fn words(cmdline: &str) -> impl Iterator<Item = &str> {
    cmdline.lines().next().unwrap_or_default().split_ascii_whitespace()
}

/// Returns the arguments after the marker.
#[must_use]
pub fn added_kernel_arguments(cmdline: &str) -> Vec<String> {
    words(cmdline).skip_while(|word| *word != ADDED_ARGUMENTS_MARKER).skip(1).map(str::to_owned).collect()
}

/// Returns the text of a `cmdline.txt` in which `arguments` replace those that were added before.
#[must_use]
pub fn with_kernel_arguments(cmdline: &str, arguments: &[String]) -> String {
    let mut line: Vec<&str> = words(cmdline).take_while(|word| *word != ADDED_ARGUMENTS_MARKER).collect();
    if !arguments.is_empty() {
        line.push(ADDED_ARGUMENTS_MARKER);
        line.extend(arguments.iter().map(String::as_str));
    }
    line.join(" ") + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_added_replaced_and_removed() {
        let original = "rootwait bramble.slot=a\n";
        assert!(added_kernel_arguments(original).is_empty());
        let first = with_kernel_arguments(original, &["a=1".to_owned(), "b".to_owned()]);
        assert_eq!(first, "rootwait bramble.slot=a bramble.hardware a=1 b\n");
        assert_eq!(added_kernel_arguments(&first), ["a=1", "b"]);
        let second = with_kernel_arguments(&first, &["c".to_owned()]);
        assert_eq!(second, "rootwait bramble.slot=a bramble.hardware c\n");
        assert_eq!(with_kernel_arguments(&second, &[]), original);
    }

    #[test]
    fn only_the_first_line_counts() {
        assert_eq!(added_kernel_arguments("x bramble.hardware a\r\nb\n"), ["a"]);
    }
}
