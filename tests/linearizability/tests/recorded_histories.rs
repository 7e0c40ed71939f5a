//! Clients of a real cluster read, write and watch while nodes fail. What they saw has to be possible in a
//! cluster that never fails.
//!
//! A seed determines the faults: `BRAMBLE_FAULT_SEED`, or else `PROPTEST_RNG_SEED` as for the property tests. Without
//! both, the seed is random. `BRAMBLE_FAULT_ROUNDS` sets the number of rounds.

use std::fs::{self, File};
use std::io::BufWriter;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use linearizability::faults::{Fault, FaultChooser, FaultyCluster, NODES, isolated_frozen_leader};
use linearizability::history::FaultRecord;
use linearizability::recorder::{RecorderConfig, Recording};
use linearizability::{History, check_history};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// Time before the first fault.
const UNDISTURBED_TIME: Duration = Duration::from_millis(500);

#[test]
fn histories_of_10_rounds_are_correct() {
    run_rounds("histories", 10);
}

#[test]
#[ignore = "slow: hack/test --release"]
fn histories_of_100_rounds_are_correct() {
    run_rounds("histories-full", 100);
}

fn number_from_environment(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a number")))
}

fn run_rounds(name: &str, default_rounds: u64) {
    let seed = number_from_environment("BRAMBLE_FAULT_SEED")
        .or_else(|| number_from_environment("PROPTEST_RNG_SEED"))
        .unwrap_or_else(|| rand::rng().random());
    let rounds = number_from_environment("BRAMBLE_FAULT_ROUNDS").unwrap_or(default_rounds);
    println!("BRAMBLE_FAULT_SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let cluster = FaultyCluster::start(name);
    let kubeconfig = cluster.cluster.run(1, "cat /var/lib/bramble/kubeconfig");
    let mut config = RecorderConfig {
        addresses: cluster.api_addresses(),
        tls: Arc::new(
            tests::tls_config_from_kubeconfig(&kubeconfig).expect("a kubeconfig with certificates"),
        ),
        namespace: "default".to_owned(),
        name: String::new(),
        seed,
    };
    let mut chooser = FaultChooser::default();
    let mut failed_rounds = 0;
    for round in 1..=rounds {
        let start = Instant::now();
        let leader = cluster.leader();
        let faults =
            if round == 1 { isolated_frozen_leader(leader) } else { chooser.choose_faults(&mut rng, leader) };
        for fault in &faults {
            println!("round {round}: {fault}");
        }
        config.name = format!("round{round}");
        config.seed = rng.random();
        let history =
            record_round(&cluster, &config, &faults).unwrap_or_else(|e| panic!("round {round}: {e}"));
        let report = check_history(&history);
        println!("round {round}: {report}\n  took {:.1} s", start.elapsed().as_secs_f64());
        if !report.violations.is_empty() {
            failed_rounds += 1;
            println!("  saved as {}", save_history(&history, &format!("{seed}-{round}")).display());
        }
        assert!(report.compared_lists >= NODES, "round {round} compares no list with the watches");
    }
    assert_eq!(failed_rounds, 0, "rounds with a violation, see above; repeat with BRAMBLE_FAULT_SEED={seed}");
}

fn record_round(
    cluster: &FaultyCluster,
    config: &RecorderConfig,
    faults: &[Fault],
) -> Result<History, String> {
    let mut recording = Recording::start(config.clone(), &cluster.network_namespace())?;
    std::thread::sleep(UNDISTURBED_TIME);
    let records: Vec<FaultRecord> = std::thread::scope(|scope| {
        let recording = &recording;
        let run_fault = move |fault: Fault| {
            std::thread::sleep(fault.delay);
            let start = recording.now();
            cluster.run_fault(&fault);
            FaultRecord { start, end: recording.now(), fault: fault.to_string() }
        };
        let threads: Vec<_> = faults.iter().map(|fault| scope.spawn(move || run_fault(*fault))).collect();
        threads.into_iter().map(|thread| thread.join().expect("the fault can be injected")).collect()
    });
    records.into_iter().for_each(|record| recording.add_fault(record));
    recording.finish()
}

/// Saves a history for `cargo run --bin check-history`.
fn save_history(history: &History, name: &str) -> PathBuf {
    let directory = tests::repository_root().join("out/histories");
    let path = directory.join(format!("{name}.jsonl"));
    fs::create_dir_all(&directory)
        .and_then(|()| File::create(&path))
        .and_then(|file| history.write(BufWriter::new(file)))
        .unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    path
}
