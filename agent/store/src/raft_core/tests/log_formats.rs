//! Tests clusters in which a node does not support the newest log format.

use super::*;

/// A transaction that needs log format 1, because it checks a key without writing it.
fn format_1_txn(sim: &Simulation, node_id: u64, key: &str) -> Txn {
    let home = sim.nodes[&node_id].keyspace.get("/home").unwrap();
    let home_check = KvWrite {
        key: "/home".into(),
        precondition: Precondition::CheckOnly(home.mod_revision),
        value: None,
    };
    let write =
        KvWrite { key: key.into(), precondition: Precondition::Any, value: Some(Bytes::from_static(b"1")) };
    Txn { writes: vec![home_check, write] }
}

fn propose_until_applied(sim: &mut Simulation, txn: &Txn, node_ids: &[u64], key: &str) {
    for round in 0..2000 {
        if node_ids.iter().all(|id| sim.nodes[id].keyspace.get(key).is_some()) {
            return;
        }
        if let Some(leader) = sim.leader().filter(|_| round % 100 == 0) {
            sim.next_token += 1;
            let token = sim.next_token;
            sim.with_core(leader, |core| core.propose(vec![(token, wire::encode_txn(txn.clone()))]));
        }
        sim.step();
    }
    panic!("{key} was never written");
}

/// A node with older code stops before the first entry that it does not support, both as the leader and as a
/// follower. The other nodes continue without it. After an upgrade it has all entries.
#[test]
fn older_code_stops_before_an_unsupported_entry_until_it_is_upgraded() {
    for (seed, is_leader) in (0..20).map(|seed| (seed, seed % 2 == 0)) {
        let mut sim = Simulation::new(seed, 3);
        let home = KvWrite {
            key: "/home".into(),
            precondition: Precondition::Any,
            value: Some(Bytes::from_static(b"1")),
        };
        propose_until_applied(&mut sim, &Txn { writes: vec![home] }, &[1, 2, 3], "/home");
        let leader = sim.leader().unwrap();
        let old_id = if is_leader { leader } else { leader % 3 + 1 };
        let others: Vec<u64> = (1..=3).filter(|id| *id != old_id).collect();
        sim.with_core(old_id, |core| core.config.supported_format = 0);
        let txn = format_1_txn(&sim, old_id, "/new");
        propose_until_applied(&mut sim, &txn, &others, "/new");
        let later_write = KvWrite {
            key: "/after".into(),
            precondition: Precondition::Any,
            value: Some(Bytes::from_static(b"1")),
        };
        propose_until_applied(&mut sim, &Txn { writes: vec![later_write] }, &others, "/after");
        let node = &sim.nodes[&old_id];
        assert_eq!(node.core.as_ref().unwrap().status().role, RaftRole::Halted, "seed {seed}");
        assert!(node.keyspace.get("/new").is_none() && node.keyspace.get("/after").is_none(), "seed {seed}");

        // A restart with the old code stops at the same entry.
        sim.older_formats.insert(old_id, 0);
        sim.crash_node(old_id);
        sim.restart_node(old_id);
        for _ in 0..300 {
            sim.step();
        }
        assert!(sim.nodes[&old_id].keyspace.get("/new").is_none(), "seed {seed}");
        sim.older_formats.clear();
        sim.crash_node(old_id);
        sim.restart_node(old_id);
        sim.recover_and_verify();
        assert!(sim.nodes[&old_id].keyspace.get("/after").is_some(), "seed {seed}");
    }
}
