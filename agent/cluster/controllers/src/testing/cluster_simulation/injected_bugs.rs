//! Shows that the simulation detects bugs of controllers.

use std::{cell::Cell, panic};

use k8s_openapi::api::apps::v1::ReplicaSet;

use super::{ControllerFixture, Lease, Pod, simulate_faults};
use crate::cache::kind::{KindId, TypedKind};
use crate::framework::write::ApiWrite;

/// Number of seeds after which a bug counts as undetected.
const MAX_SEEDS: u64 = 30;

type InjectedBug = fn(&mut ControllerFixture);

const INJECTED_BUGS: [(&str, InjectedBug); 8] = [
    ("ForcedEviction", |fixture| fixture.damage_writes = force_evictions),
    ("KeptPods", |fixture| fixture.damage_writes = keep_pods),
    ("KeptFinalizers", |fixture| fixture.damage_writes = keep_finalizers),
    ("UnconditionalDeletion", |fixture| fixture.damage_writes = delete_any_version),
    ("TrustedOwners", |fixture| fixture.damage_writes = |writes| trust_cache_of(ReplicaSet::KIND, writes)),
    ("TrustedLeases", |fixture| fixture.damage_writes = |writes| trust_cache_of(Lease::KIND, writes)),
    ("TrustedDependents", |fixture| fixture.damage_writes = trust_cached_dependents),
    ("IgnoredOldVersions", |fixture| fixture.hides_old_versions = true),
];

fn trust_cached_dependents(writes: &mut Vec<ApiWrite>) {
    writes.retain(|write| !matches!(write, ApiWrite::RequireNoDependents { .. }));
}

/// Deletes objects even if they have changed since they were cached.
fn delete_any_version(writes: &mut Vec<ApiWrite>) {
    for write in writes {
        if let ApiWrite::Delete { target, .. } = write {
            target.resource_version = None;
        }
    }
}

/// Does not ask the API whether the cached objects of a kind are current.
fn trust_cache_of(kind: KindId, writes: &mut Vec<ApiWrite>) {
    writes.retain(|write| match write {
        ApiWrite::RequireUnchanged { target } | ApiWrite::RequireForegroundDeletion { owner: target } => {
            target.kind != kind
        }
        _ => true,
    });
}

/// Evicts pods without waiting until their kubelet has stopped them.
fn force_evictions(writes: &mut Vec<ApiWrite>) {
    for write in writes {
        if let ApiWrite::DeletePod { grace_seconds, .. } = write {
            *grace_seconds = Some(0);
        }
    }
}

/// Never deletes pods that lost their owner or are not wanted.
fn keep_pods(writes: &mut Vec<ApiWrite>) {
    writes.retain(|write| !matches!(write, ApiWrite::Delete { target, .. } if target.kind == Pod::KIND));
}

fn keep_finalizers(writes: &mut Vec<ApiWrite>) {
    let removes_finalizer = |write: &ApiWrite| matches!(write, ApiWrite::Patch { patch, .. } if patch["metadata"]["finalizers"].is_array());
    writes.retain(|write| !removes_finalizer(write));
}

thread_local! {
    /// The source location of the last panic, which identifies the assertion.
    static PANIC_LOCATION: Cell<Option<String>> = const { Cell::new(None) };
}

/// Returns the message and the location of the panic that ends a simulation.
fn find_panic(bug: InjectedBug, seed: u64) -> Option<(String, String)> {
    let payload = panic::catch_unwind(|| drop(simulate_faults(seed, bug))).err()?;
    let text = payload.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| payload.downcast_ref::<&str>().copied()).unwrap_or_default();
    let message = text.trim_start_matches("assertion `left == right` failed: ").to_owned();
    Some((message, PANIC_LOCATION.take().unwrap_or_default()))
}

/// The messages of all invariants begin with the seed. Those of other panics, such as a failed `unwrap`, do not.
fn is_violation(message: &str, seed: u64) -> bool {
    message.starts_with(&format!("seed {seed}"))
}

/// Describes the first violation of an invariant. Seeds that end in any other panic are skipped and described in the
/// error.
fn find_violation(bug: InjectedBug) -> Result<String, Vec<String>> {
    let mut other_panics = Vec::new();
    for seed in 0..MAX_SEEDS {
        let Some((message, location)) = find_panic(bug, seed) else { continue };
        let summary = message.trim_start_matches(&format!("seed {seed}: ")).replace('\n', " ");
        let summary: String = summary.chars().take(150).collect();
        if is_violation(&message, seed) {
            return Ok(format!("seed {seed}: {summary} ({location})"));
        }
        other_panics.push(format!("seed {seed}: {summary} ({location})"));
    }
    Err(other_panics)
}

/// `hack/check-simulation` shows the output.
#[test]
fn injected_bugs_are_detected() {
    // The simulations are expected to panic. Nextest runs each test in its own process, so no other test is silent.
    panic::set_hook(Box::new(|info| PANIC_LOCATION.set(info.location().map(ToString::to_string))));
    let mut undetected_bugs = Vec::new();
    for (name, bug) in INJECTED_BUGS {
        match find_violation(bug) {
            Ok(violation) => println!("detected {name} with {violation}"),
            Err(other_panics) => {
                let examples = &other_panics[..other_panics.len().min(3)];
                println!("missed {name}, {} other panics: {examples:#?}", other_panics.len());
                undetected_bugs.push(name);
            }
        }
    }
    drop(panic::take_hook());
    assert!(
        undetected_bugs.is_empty(),
        "no invariant detects these with {MAX_SEEDS} seeds: {undetected_bugs:?}"
    );
}
