//! Tests that other programs can read the log of a running container.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;

use runtime::ContainerRuntime;

use crate::common::{TestNode, wait_until};

/// GNU `tail -F`, `grep -r` and `tar` open files with `O_NONBLOCK`. BusyBox's `tail` and `tar` rely on the size.
#[tokio::test]
async fn non_blocking_reader_gets_all_lines_before_and_after_a_rotation() {
    let node = TestNode::new().await;
    for (id, lines, rotations) in [("new", 0, 0), ("rotated", 10_500, 1)] {
        let script = format!("yes $(printf %01000d 0) | head -n {lines}; echo last; exec sleep 1000");
        node.runtime.start_container(node.container_spec(id, &script)).await.unwrap();
        let path = node.dir.path().join("logs").join(id);
        let read_last_line = async || {
            (runtime::rotated_logs(&path).len() == rotations && fs::metadata(&path).ok()?.len() > 0)
                .then_some(())?;
            let file = OpenOptions::new().read(true).custom_flags(nix::libc::O_NONBLOCK).open(&path).unwrap();
            io::read_to_string(file).unwrap().contains(" F last\n").then_some(())
        };
        wait_until("the log has the last line", read_last_line).await;
    }
    node.clean_up().await;
}
