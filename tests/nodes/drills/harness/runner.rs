//! Declares drills, and runs several of them in one cluster.

use std::thread;

use problem_kinds::ProblemKind;

use super::cluster::DrillCluster;
use super::run::DrillRun;

#[derive(Clone, Copy)]
pub struct Drill {
    pub name: &'static str,
    /// The drill fails unless each of these kinds is listed.
    pub kinds: &'static [ProblemKind],
    pub script: fn(&mut DrillRun<'_>),
}

/// Defines the tests of a file and its constant `DRILLS` together, so that only a drill that runs can cover a kind.
macro_rules! drills {
    (@drill $script:ident $($kind:ident)*) => {
        $crate::drills::harness::Drill {
            name: stringify!($script),
            kinds: &[$(problem_kinds::ProblemKind::$kind),*],
            script: $script,
        }
    };
    ($(
        $(#[$attribute:meta])*
        fn $test:ident() $cluster:block $runner:ident { $($script:ident => [$($kind:ident),* $(,)?]),+ $(,)? }
    )+) => {
        pub(crate) const DRILLS: &[$crate::drills::harness::Drill] = &[$($(drills!(@drill $script $($kind)*),)+)+];
        $(
            #[test]
            $(#[$attribute])*
            fn $test() {
                let start_cluster = || $cluster;
                start_cluster().$runner(&[$(drills!(@drill $script $($kind)*)),+]);
            }
        )+
    };
}
pub(crate) use drills;

impl Drill {
    fn run(&self, mut run: DrillRun<'_>) {
        (self.script)(&mut run);
        run.finish();
    }
}

fn select_drills(drills: &[Drill]) -> Vec<Drill> {
    let mut drills = drills.to_vec();
    if let Ok(names) = std::env::var("BRAMBLE_DRILL") {
        drills.retain(|drill| names.split(',').any(|name| name == drill.name));
        assert!(!drills.is_empty(), "this test has no drill {names}");
    }
    drills
}

impl DrillCluster {
    /// Runs drills whose faults do not affect each other.
    pub fn run_side_by_side(&self, drills: &[Drill]) {
        let failed_drills: Vec<&str> = thread::scope(|scope| {
            let start = |drill: Drill| {
                let run = move || drill.run(DrillRun::new(self, drill.name, drill.kinds));
                (
                    drill.name,
                    thread::Builder::new()
                        .name(drill.name.to_owned())
                        .spawn_scoped(scope, run)
                        .expect("a thread"),
                )
            };
            let threads: Vec<_> = select_drills(drills).into_iter().map(start).collect();
            threads.into_iter().filter_map(|(name, thread)| thread.join().is_err().then_some(name)).collect()
        });
        assert!(failed_drills.is_empty(), "failed drills: BRAMBLE_DRILL={}", failed_drills.join(","));
    }

    /// Runs drills whose faults affect nodes or the whole cluster.
    pub fn run_in_turn(&self, drills: &[Drill]) {
        for drill in select_drills(drills) {
            drill.run(DrillRun::new(self, drill.name, drill.kinds).with_whole_cluster());
        }
    }
}
