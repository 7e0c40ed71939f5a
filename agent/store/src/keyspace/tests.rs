use bytes::Bytes;
use futures::FutureExt as _;

use super::*;
use crate::kv::KvWrite;

const LIMITS: WatchLimits = WatchLimits { history_events: 10, max_bytes: 1 << 20, max_unread_events: 4 };

fn build_write(key: &str, value: Option<&str>, precondition: Precondition) -> KvWrite {
    KvWrite { key: key.into(), precondition, value: value.map(|v| Bytes::copy_from_slice(v.as_bytes())) }
}

fn put_value(keyspace: &Keyspace, key: &str, value: &str) -> Revision {
    let txn = Txn { writes: vec![build_write(key, Some(value), Precondition::Any)] };
    keyspace.apply([txn]).pop().unwrap().unwrap()
}

fn delete_key(keyspace: &Keyspace, key: &str) -> Revision {
    keyspace.apply([Txn { writes: vec![build_write(key, None, Precondition::Any)] }]).pop().unwrap().unwrap()
}

/// Returns the events that are available without waiting, as revision and key.
fn drain_events(watch: &mut Box<dyn Watch>) -> Vec<(Revision, String)> {
    let mut events = Vec::new();
    while let Some(Some(event)) = watch.next().now_or_never() {
        events.push((event.revision, event.key.to_string()));
    }
    events
}

#[test]
fn only_changes_increase_the_revision() {
    let keyspace = Keyspace::new(0, LIMITS);
    assert_eq!(put_value(&keyspace, "/a", "1"), 1);
    assert_eq!(delete_key(&keyspace, "/none"), 1);
    assert_eq!(put_value(&keyspace, "/a", "2"), 2);
    let record = keyspace.get("/a").unwrap();
    assert_eq!((record.create_revision, record.mod_revision), (1, 2));
    assert_eq!(delete_key(&keyspace, "/a"), 3);
    assert_eq!(put_value(&keyspace, "/a", "3"), 4);
    assert_eq!(keyspace.get("/a").unwrap().create_revision, 4);
}

#[test]
fn a_transaction_is_applied_completely_or_not_at_all() {
    let keyspace = Keyspace::new(0, LIMITS);
    put_value(&keyspace, "/a", "1");
    let build_txn = |precondition| Txn {
        writes: vec![
            build_write("/b", Some("x"), Precondition::Absent),
            build_write("/a", Some("y"), precondition),
        ],
    };
    let conflict = keyspace.apply([build_txn(Precondition::ModRevision(9))]).pop().unwrap().unwrap_err();
    assert_eq!(conflict, TxnConflict { key: "/a".into(), current: keyspace.get("/a") });
    assert_eq!((keyspace.get("/b"), keyspace.revision()), (None, 1));
    assert_eq!(keyspace.apply([build_txn(Precondition::ModRevision(1))]), [Ok(2)]);
    assert_eq!(keyspace.get("/b").unwrap().mod_revision, 2);
    assert!(keyspace.apply([build_txn(Precondition::Any)]).pop().unwrap().is_err());
}

#[test]
fn a_check_only_precondition_does_not_change_its_key() {
    let keyspace = Keyspace::new(0, LIMITS);
    put_value(&keyspace, "/home", "1");
    let check_home_and_write = |revision| Txn {
        writes: vec![
            build_write("/home", None, Precondition::CheckOnly(revision)),
            build_write("/b", Some("x"), Precondition::Any),
        ],
    };
    assert_eq!(keyspace.apply([check_home_and_write(1)]), [Ok(2)]);
    let record = keyspace.get("/home").unwrap();
    assert_eq!((record.mod_revision, record.value.as_ref()), (1, b"1".as_slice()));
    put_value(&keyspace, "/home", "2");
    assert_eq!(keyspace.apply([check_home_and_write(1)]).pop().unwrap().unwrap_err().key, "/home");
    delete_key(&keyspace, "/home");
    assert!(keyspace.apply([check_home_and_write(3)]).pop().unwrap().is_err());
    assert_eq!(keyspace.get("/b").unwrap().mod_revision, 2);
}

#[test]
fn a_page_can_be_read_at_an_earlier_revision() {
    let keyspace = Keyspace::new(0, LIMITS);
    for key in ["/p/1", "/p/2", "/p/3"] {
        put_value(&keyspace, key, "old");
    }
    let original_page = keyspace.list("/p/", None, 0);
    put_value(&keyspace, "/p/0", "new");
    put_value(&keyspace, "/p/2", "new");
    put_value(&keyspace, "/p/2", "newer");
    delete_key(&keyspace, "/p/3");
    put_value(&keyspace, "/q", "new");
    let earlier_page = keyspace.list_at("/p/", None, 0, original_page.revision).unwrap();
    assert_eq!(
        (earlier_page.records, earlier_page.revision),
        (original_page.records, original_page.revision)
    );
    let second_page = keyspace.list_at("/p/", Some("/p/1"), 1, original_page.revision).unwrap();
    assert_eq!((second_page.records[0].value.as_ref(), second_page.remaining), (b"old".as_slice(), 1));
    let current_page = keyspace.list_at("/p/", None, 0, keyspace.revision()).unwrap();
    assert_eq!(current_page.records, keyspace.list("/p/", None, 0).records);
    for i in 0..10 {
        put_value(&keyspace, &format!("/x/{i}"), "x");
    }
    assert!(keyspace.list_at("/p/", None, 0, original_page.revision).is_err());
}

#[test]
fn a_page_continues_after_the_last_key() {
    let keyspace = Keyspace::new(0, LIMITS);
    for key in ["/a", "/p/1", "/p/2", "/p/3", "/q"] {
        put_value(&keyspace, key, "x");
    }
    let assert_page = |after_key: Option<&str>, limit, expected_keys: &[&str], remaining| {
        let page = keyspace.list("/p/", after_key, limit);
        assert_eq!(page.records.iter().map(|r| &*r.key).collect::<Vec<_>>(), expected_keys);
        assert_eq!((page.remaining, page.has_more, page.revision), (remaining, remaining > 0, 5));
    };
    assert_page(None, 0, &["/p/1", "/p/2", "/p/3"], 0);
    assert_page(None, 2, &["/p/1", "/p/2"], 1);
    assert_page(Some("/p/2"), 2, &["/p/3"], 0);
    assert_page(Some("/p/2x"), 2, &["/p/3"], 0);
    assert_page(Some("/z"), 2, &[], 0);
    assert_page(Some("/a"), 1, &["/p/1"], 2);
    assert_eq!(keyspace.list("", None, 0).records.len(), 5);
}

#[test]
fn a_watch_continues_from_past_to_new_events_without_a_gap() {
    let keyspace = Keyspace::new(0, LIMITS);
    put_value(&keyspace, "/p/1", "a");
    put_value(&keyspace, "/q", "b");
    let mut watch = keyspace.watch("/p/", 0).unwrap();
    assert_eq!(watch.progress_revision(), 0);
    put_value(&keyspace, "/p/2", "c");
    delete_key(&keyspace, "/p/1");
    put_value(&keyspace, "/other", "d");
    assert_eq!(drain_events(&mut watch), [(1, "/p/1".into()), (3, "/p/2".into()), (4, "/p/1".into())]);
    assert_eq!(watch.progress_revision(), 5);
    let mut late_watch = keyspace.watch("/p/", 3).unwrap();
    assert_eq!(drain_events(&mut late_watch), [(4, "/p/1".into())]);
    let mut future_watch = keyspace.watch("", 6).unwrap();
    put_value(&keyspace, "/x", "6");
    put_value(&keyspace, "/x", "7");
    assert_eq!(drain_events(&mut future_watch), [(7, "/x".into())]);
}

#[test]
fn an_event_contains_the_record_before_and_after_the_change() {
    let keyspace = Keyspace::new(0, LIMITS);
    let mut watch = keyspace.watch("", 0).unwrap();
    put_value(&keyspace, "/a", "1");
    put_value(&keyspace, "/a", "2");
    delete_key(&keyspace, "/a");
    let mut values = Vec::new();
    while let Some(Some(event)) = watch.next().now_or_never() {
        let value = |r: &Option<KvRecord>| r.as_ref().map(|r| String::from_utf8(r.value.to_vec()).unwrap());
        values.push((value(&event.previous), value(&event.current)));
    }
    let some = |s: &str| Some(s.to_owned());
    assert_eq!(values, [(None, some("1")), (some("1"), some("2")), (some("2"), None)]);
}

#[test]
fn a_watch_cannot_start_before_the_history() {
    let keyspace = Keyspace::new(0, LIMITS);
    for i in 0..15 {
        put_value(&keyspace, &format!("/{i}"), "x");
    }
    assert_eq!(keyspace.watch("", 4).err(), Some(CompactedError { requested: 4, oldest: 5 }));
    assert_eq!(drain_events(&mut keyspace.watch("", 5).unwrap()).len(), 10);
    let small_keyspace = Keyspace::new(0, WatchLimits { max_bytes: 2000, ..LIMITS });
    for i in 0..5 {
        put_value(&small_keyspace, &format!("/{i}"), &"x".repeat(500));
    }
    assert!(small_keyspace.watch("", 0).is_err());
    assert!(small_keyspace.watch("", 5).is_ok());
}

#[test]
fn a_slow_watch_ends_and_does_not_delay_others() {
    let keyspace = Keyspace::new(0, LIMITS);
    let mut slow = keyspace.watch("/", 0).unwrap();
    let mut quick = keyspace.watch("/", 0).unwrap();
    for i in 0..8 {
        put_value(&keyspace, "/a", "x");
        assert_eq!(drain_events(&mut quick).len(), 1, "event {i}");
    }
    for revision in 1..=4 {
        assert_eq!(slow.next().now_or_never().unwrap().unwrap().revision, revision);
    }
    assert!(slow.next().now_or_never().unwrap().is_none());
    assert_eq!((slow.progress_revision(), quick.progress_revision()), (4, 8));
}

#[test]
fn the_progress_revision_waits_for_the_whole_transaction() {
    let keyspace = Keyspace::new(0, LIMITS);
    let mut watch = keyspace.watch("/", 0).unwrap();
    let writes = vec![
        build_write("/a", Some("1"), Precondition::Any),
        build_write("/b", Some("1"), Precondition::Any),
    ];
    keyspace.apply([Txn { writes }]).pop().unwrap().unwrap();
    watch.next().now_or_never().unwrap().unwrap();
    assert_eq!(watch.progress_revision(), 0);
    watch.next().now_or_never().unwrap().unwrap();
    assert_eq!(watch.progress_revision(), 1);
}

#[test]
fn restoring_a_keyspace_ends_watches_and_clears_the_history() {
    let keyspace = Keyspace::new(0, LIMITS);
    put_value(&keyspace, "/a", "1");
    let snapshot = keyspace.snapshot();
    put_value(&keyspace, "/a", "2");
    let mut watch = keyspace.watch("", 2).unwrap();
    keyspace.restore(snapshot.clone());
    assert!(watch.next().now_or_never().unwrap().is_none());
    assert_eq!(keyspace.get("/a").unwrap().value, "1");
    assert!(keyspace.watch("", 0).is_err());
    assert_eq!(
        crate::wire::decode_keyspace(&crate::wire::encode_keyspace(&snapshot)).unwrap().records,
        snapshot.records
    );
}

#[test]
fn dropped_watches_leave_no_state() {
    let keyspace = Keyspace::new(0, LIMITS);
    let watches: Vec<_> = (0..1000).map(|i| keyspace.watch(["/a/", "/ä/", ""][i % 3], 0).unwrap()).collect();
    put_value(&keyspace, "/ä/1", "x");
    drop(watches);
    let inner = keyspace.inner.read();
    assert!(inner.watchers.by_prefix.is_empty() && inner.watchers.prefixes_by_length.is_empty());
}

#[test]
fn the_queue_of_a_slow_watch_is_limited_in_size() {
    let limits = WatchLimits { history_events: 4, max_bytes: 64 << 10, max_unread_events: 4096 };
    let keyspace = Keyspace::new(0, limits);
    let (mut slow, mut quick) = (keyspace.watch("/", 0).unwrap(), keyspace.watch("/", 0).unwrap());
    let large = "x".repeat(40 << 10);
    for _ in 0..8 {
        let revision = put_value(&keyspace, "/a", &large);
        assert_eq!(
            drain_events(&mut quick),
            [(revision, "/a".to_owned())],
            "a fast watcher gets every event"
        );
    }
    assert_eq!(drain_events(&mut slow).len(), 1, "one large event is queued, but not a second one");
    assert!(matches!(slow.next().now_or_never(), Some(None)), "and the watch ends");
}

#[test]
fn large_history_expires_at_the_second_compaction() {
    let keyspace = Keyspace::new(0, LIMITS);
    let large_value = "x".repeat(LIMITS.max_bytes / 4);
    let oldest_revision = || {
        keyspace.compact_history();
        keyspace.watch("/", 0).err().map_or(0, |error| error.oldest)
    };
    put_value(&keyspace, "/old", &large_value);
    assert_eq!(oldest_revision(), 0);
    put_value(&keyspace, "/new", &large_value);
    put_value(&keyspace, "/small", "x");
    assert_eq!([(); 3].map(|()| oldest_revision()), [1, 2, 2]);
}
