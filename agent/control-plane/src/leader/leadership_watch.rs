//! Tells the parts of the leader when this node begins and stops to lead.

use std::sync::Arc;
use std::time::Duration;

use store::StoreStatus;
use tokio::sync::watch;

use crate::state::lease_store::LeaseStore;

/// Pause between checks whether a leader can serve the API again.
const SERVING_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Reports whether this node leads, until the store stops. Unlike the Raft status, this changes only with leadership.
/// A node does not begin to act as the leader until `can_serve` is true.
pub async fn follow_leadership(
    mut status: watch::Receiver<StoreStatus>,
    leases: Arc<LeaseStore>,
    is_leading: watch::Sender<bool>,
    accepts_requests: Arc<watch::Sender<bool>>,
    can_serve: impl Fn() -> bool,
) {
    let report = |leads| {
        is_leading.send_replace(leads);
        accepts_requests.send_replace(leads);
    };
    let mut current_term = None;
    loop {
        let term = {
            let status = status.borrow_and_update();
            status.leading.then_some(status.term)
        };
        // On a busy node, this task may only see the next term in which this node leads. Another one may have led in
        // between, and changed the leases.
        if term != current_term && current_term.is_some() {
            report(false);
            leases.clear();
        }
        if term != current_term && term.is_some() {
            if !can_serve() {
                current_term = None;
                tokio::time::sleep(SERVING_CHECK_INTERVAL).await;
                continue;
            }
            leases.restore_holders().await;
            report(true);
        }
        current_term = term;
        if status.changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use store::{InMemoryKv, Kv, KvWrite, Precondition, Txn};
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn leader_acts_only_when_it_can_serve_the_api() {
        let leases = Arc::new(LeaseStore::new(Arc::new(InMemoryKv::default())));
        let (_status_sender, status) =
            watch::channel(StoreStatus { leading: true, term: 1, ..StoreStatus::default() });
        let (sender, mut is_leading) = watch::channel(false);
        let has_keys = Arc::new(AtomicBool::new(false));
        let can_serve = has_keys.clone();
        tokio::spawn(follow_leadership(status, leases, sender, Arc::default(), move || {
            can_serve.load(Ordering::Relaxed)
        }));
        assert!(timeout(Duration::from_secs(10), is_leading.wait_for(|leads| *leads)).await.is_err());
        has_keys.store(true, Ordering::Relaxed);
        assert!(timeout(Duration::from_secs(10), is_leading.wait_for(|leads| *leads)).await.is_ok());
    }

    #[tokio::test]
    async fn leases_of_an_earlier_term_are_forgotten() {
        let leases = Arc::new(LeaseStore::new(Arc::new(InMemoryKv::default())));
        let (status_sender, status) =
            watch::channel(StoreStatus { leading: true, term: 1, ..StoreStatus::default() });
        let (sender, mut is_leading) = watch::channel(false);
        tokio::spawn(follow_leadership(status, leases.clone(), sender, Arc::default(), || true));
        is_leading.wait_for(|leads| *leads).await.unwrap();
        let key = "/registry/coordination.k8s.io/leases/kube-node-lease/n1";
        let write =
            KvWrite { key: key.to_owned(), precondition: Precondition::Any, value: Some("{}".into()) };
        leases.commit(Txn { writes: vec![write] }).await.unwrap();
        // Log positions change all the time.
        status_sender.send_modify(|status| status.applied += 1);
        tokio::task::yield_now().await;
        assert!(leases.get(key).is_some());
        // Another node has led in term 2.
        status_sender.send_modify(|status| status.term = 3);
        let forget = async {
            while leases.get(key).is_some() {
                tokio::task::yield_now().await;
            }
        };
        timeout(Duration::from_secs(10), forget).await.expect("the lease is forgotten");
        is_leading.wait_for(|leads| *leads).await.unwrap();
    }
}
