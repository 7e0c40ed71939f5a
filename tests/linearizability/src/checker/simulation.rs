//! A correct cluster in memory, whose histories the checker has to accept.

use std::collections::{BTreeMap, HashMap};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::history::{
    ChangeType, History, Micros, ObjectChange, ObjectVersion, Operation, Request, Response, Revision,
    WatchEvent, WatchStream,
};

const CLIENTS: u32 = 5;
const WATCHERS: u32 = 2;
const OPERATIONS_PER_CLIENT: usize = 40;
const KEYS: [&str; 2] = ["a", "b"];
/// Other objects of the cluster also use revisions, so those of the clients are not consecutive.
const REVISION_STEP: u64 = 3;

/// When a client's request is sent, takes effect and is answered.
struct Schedule {
    client: u32,
    start: Micros,
    effect: Micros,
    end: Micros,
}

struct SimulatedCluster {
    rng: StdRng,
    objects: BTreeMap<&'static str, ObjectVersion>,
    revision: Revision,
    changes: Vec<(Micros, Revision, ObjectChange)>,
    next_write: u64,
    /// The version of each key that a client saw last.
    known_versions: HashMap<(u32, &'static str), ObjectVersion>,
}

/// Runs clients and watchers with random requests, delays and failures.
pub(super) fn simulate_history(seed: u64) -> History {
    let mut cluster = SimulatedCluster {
        rng: StdRng::seed_from_u64(seed),
        objects: BTreeMap::new(),
        revision: 100,
        changes: Vec::new(),
        next_write: 1,
        known_versions: HashMap::new(),
    };
    let mut schedules = Vec::new();
    for client in 0..CLIENTS {
        let mut time = 0;
        for _ in 0..OPERATIONS_PER_CLIENT {
            let start = time + cluster.rng.random_range(1..1000);
            let effect = start + cluster.rng.random_range(1..1000);
            time = effect + cluster.rng.random_range(1..1000);
            schedules.push(Schedule { client, start, effect, end: time });
        }
    }
    schedules.sort_by_key(|schedule| schedule.effect);
    let operations = schedules.iter().map(|schedule| cluster.run_operation(schedule)).collect();
    let streams = (0..WATCHERS).flat_map(|client| cluster.watch(CLIENTS + client)).collect();
    History { operations, streams, faults: Vec::new() }
}

impl SimulatedCluster {
    fn run_operation(&mut self, schedule: &Schedule) -> Operation {
        let request = self.choose_request(schedule.client);
        let response = match self.rng.random_range(0..20) {
            0 => Response::Refused("busy".into()),
            1 if self.rng.random() => Response::Unknown("timeout".into()),
            1 => {
                self.execute(&request, schedule.effect);
                Response::Unknown("timeout".into())
            }
            _ => self.execute(&request, schedule.effect),
        };
        if let (Some(key), Response::Found(version)) = (find_key(&request), &response) {
            self.known_versions.insert((schedule.client, key), *version);
        }
        let Schedule { client, start, end, .. } = *schedule;
        Operation { client, node: client % 3 + 1, start, end, request, response }
    }

    fn choose_request(&mut self, client: u32) -> Request {
        let key = KEYS[self.rng.random_range(0..KEYS.len())];
        let expected = self.known_versions.get(&(client, key)).copied().filter(|_| self.rng.random());
        let write = self.next_write;
        self.next_write += 1;
        let key = key.to_owned();
        match self.rng.random_range(0..10) {
            0..4 => Request::Get { key },
            4 => Request::List,
            5..7 => Request::Create { key, write },
            7..9 => Request::Update { key, write, expected },
            _ => Request::Delete { key, expected },
        }
    }

    fn execute(&mut self, request: &Request, time: Micros) -> Response {
        let Some(key) = find_key(request) else {
            let items = self.objects.iter().map(|(key, version)| ((*key).to_owned(), *version)).collect();
            return Response::Listed { revision: self.revision, items };
        };
        let current = self.objects.get(key).copied();
        let is_conflict = |expected: &Option<ObjectVersion>| expected.is_some() && *expected != current;
        match (request, current) {
            (Request::Create { .. }, Some(_)) => Response::AlreadyExists,
            (Request::Create { write, .. }, None) => self.commit(ChangeType::Added, key, *write, time),
            (_, None) => Response::NotFound,
            (Request::Update { expected, .. } | Request::Delete { expected, .. }, _)
                if is_conflict(expected) =>
            {
                Response::Conflict
            }
            (Request::Update { write, .. }, _) => self.commit(ChangeType::Modified, key, *write, time),
            (Request::Delete { .. }, Some(version)) => {
                self.commit(ChangeType::Deleted, key, version.write, time);
                Response::Deleted
            }
            (_, Some(version)) => Response::Found(version),
        }
    }

    fn commit(&mut self, change_type: ChangeType, key: &'static str, write: u64, time: Micros) -> Response {
        self.revision += self.rng.random_range(1..=REVISION_STEP);
        if change_type == ChangeType::Deleted {
            self.objects.remove(key);
        } else {
            self.objects.insert(key, ObjectVersion { write, revision: self.revision });
        }
        self.changes.push((time, self.revision, ObjectChange { change_type, key: key.into(), write }));
        Response::Written(self.revision)
    }

    /// Returns what a client sees that resumes its watch several times, sometimes from an older revision.
    fn watch(&mut self, client: u32) -> Vec<WatchStream> {
        let mut streams = Vec::new();
        let (mut after_revision, mut next, mut time) = (100, 0, 0);
        while next < self.changes.len() {
            let end = (next + self.rng.random_range(1..40)).min(self.changes.len());
            let mut stream =
                WatchStream { client, node: client % 3 + 1, start: time, after_revision, events: Vec::new() };
            for (commit_time, revision, change) in &self.changes[next..end] {
                time = time.max(commit_time + self.rng.random_range(1..500));
                stream.events.push(WatchEvent { time, revision: *revision, change: Some(change.clone()) });
                if self.rng.random_range(0..10) == 0 {
                    stream.events.push(WatchEvent { time, revision: *revision, change: None });
                }
            }
            streams.push(stream);
            // At the end, no older revision is watched again, so that the loop ends.
            let repeated =
                if end < self.changes.len() { self.rng.random_range(0..3).min(end - next - 1) } else { 0 };
            next = end - repeated;
            after_revision = self.changes[next - 1].1;
        }
        streams
    }
}

fn find_key(request: &Request) -> Option<&'static str> {
    KEYS.into_iter().find(|key| request.key() == Some(key))
}
