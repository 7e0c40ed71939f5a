//! Runs the policy against a model of a board with 1 GB, in steps of one second. Amounts are in MiB.

use std::time::Duration;

use runtime::PagingCounters;

use super::policy::{CompressionPolicy, MemoryLevel, MemoryVerdict, compute_pods_limit};

const SECOND: Duration = Duration::from_secs(1);
const COMPRESSED_PER_SECOND: u64 = 15;

#[derive(Clone, Copy, Default)]
struct SimulatedBoard {
    /// Memory that shrinks to a third.
    compressible: u64,
    incompressible: u64,
    swapped: u64,
    /// All containers have the same counters.
    paging: PagingCounters,
    containers: u8,
}

impl SimulatedBoard {
    fn level(&self) -> MemoryLevel {
        let available =
            860u64.saturating_sub(self.compressible + self.incompressible + self.swapped / 3) << 20;
        MemoryLevel {
            capacity: 961 << 20,
            available_to_pods: available,
            available_on_machine: available,
            threshold: 96 << 20,
        }
    }

    /// Applies the load each second for an hour. Returns the second of the first eviction.
    fn run(&mut self, load: impl Fn(&mut Self, u32)) -> Option<u32> {
        let mut policy = CompressionPolicy::default();
        (0..3600).find(|&second| {
            let now = SECOND * second;
            load(self, second);
            if policy.is_window_over(now) {
                let counters = (0..self.containers).map(|number| (number.to_string().into(), self.paging));
                policy.start_window(now, counters.collect());
            }
            if let Some((bytes, _)) = policy.plan_round(now, self.level()) {
                let moved = (bytes >> 20).min(self.compressible).min(COMPRESSED_PER_SECOND);
                self.compressible -= moved;
                self.swapped += moved;
                policy.record_round(
                    now,
                    Duration::from_millis(1000 * moved / COMPRESSED_PER_SECOND),
                    moved << 20,
                );
            }
            let level = self.level();
            match policy.judge(now, level) {
                MemoryVerdict::ApplyThresholds => level.available_to_pods < level.threshold,
                MemoryVerdict::DeferEviction => false,
                MemoryVerdict::Thrashing => true,
            }
        })
    }

    fn wait_for_card(&mut self) {
        self.paging.memory_stall += SECOND * 8 / 10;
        self.paging.reread_bytes += 2 << 20;
    }
}

fn create_board(compressible: u64, incompressible: u64) -> SimulatedBoard {
    SimulatedBoard { compressible, incompressible, containers: 1, ..SimulatedBoard::default() }
}

#[test]
fn idle_applications_are_compressed_only_when_memory_is_scarce() {
    for (count, is_compressed) in [(8, false), (18, true)] {
        let mut board = create_board(0, 0);
        let eviction = board.run(|board, second| {
            board.compressible += if second % 60 == 0 && second / 60 < count { 80 } else { 0 };
        });
        assert_eq!((eviction, board.swapped > 0), (None, is_compressed));
    }
}

#[test]
fn leak_of_any_speed_is_evicted_soon_after_the_threshold() {
    for (compressible, leak_per_second, seconds) in
        [(0, 1, 64..68), (600, 1, 460..470), (600, 12, 10..40), (600, 100, 1..7)]
    {
        let mut board = create_board(compressible, 700 - compressible);
        let eviction = board.run(|board, _| board.incompressible += leak_per_second).unwrap();
        assert!(seconds.contains(&eviction), "{leak_per_second} MiB/s: {eviction}");
    }
}

#[test]
fn limit_of_pods_leaves_memory_to_the_system_and_kills_no_pod_at_once() {
    let limit = |used: u64, available: u64| {
        compute_pods_limit(used << 20, available << 20, 96 << 20, 800 << 20).map(|bytes| bytes >> 20)
    };
    assert_eq!(limit(0, 860), Some(800));
    assert_eq!(limit(300, 192), Some(460), "zram has the rest");
    assert_eq!(limit(444, 48), Some(460), "the limit does not follow a leak");
    assert_eq!(limit(460, 32), None, "the leak has reached the limit");
    assert_eq!(limit(300, 10), None, "the system has used up the memory");
    assert_eq!(limit(799, 100), None, "the owner has raised the reserve");
}

#[test]
fn pages_that_return_at_once_cause_an_eviction() {
    let eviction = create_board(770, 0).run(|board, _| {
        board.paging.swapped_in_bytes += board.swapped << 20;
        board.compressible += std::mem::take(&mut board.swapped);
    });
    assert_eq!(eviction, Some(40));
}

#[test]
fn stalls_cause_an_eviction_only_if_the_node_lacks_memory() {
    let run = |mut board: SimulatedBoard, change: fn(&mut PagingCounters)| {
        board.run(|board, _| {
            board.wait_for_card();
            change(&mut board.paging);
        })
    };
    let full = create_board(0, 720);
    assert_eq!(run(full, |_| {}), Some(40));
    assert_eq!(run(create_board(0, 300), |_| {}), None, "a database is larger than the memory");
    assert_eq!(run(full, |paging| paging.limit_events += 1), None, "the container's own limit");
    assert_eq!(run(full, |paging| paging.cpu_stall += SECOND / 2), None, "busy CPUs");
    assert_eq!(run(full, |paging| paging.reread_bytes = 0), None, "a paused virtual machine");
    let crowded = SimulatedBoard { containers: 20, ..full };
    assert_eq!(run(crowded, |paging| paging.memory_stall -= SECOND * 7 / 10), None, "many short stalls");
    assert_eq!(
        run(crowded, |paging| paging.cpu_stall += SECOND * 9 / 10),
        Some(40),
        "all thrash on few CPUs"
    );
}
