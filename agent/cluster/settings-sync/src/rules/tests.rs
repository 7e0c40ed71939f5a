use cluster_settings::SettingValues;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::next_spec::{complete_spec, create_initial_spec, import_published_values};
use super::node_values::{NodeAnswers, NodeSettingsReport, read_file_values, resolve};
use super::status::StatusInputs;

fn values(spec: Value) -> SettingValues {
    SettingValues::from_json(&spec)
}

/// A null stands for a node that does not answer.
fn nodes_with_files(files: &[Value]) -> NodeAnswers {
    let to_answer = |config: &Value| {
        let file = read_file_values(config, |path| Some(format!("text of {path}")));
        let report = NodeSettingsReport {
            in_effect: resolve(&SettingValues::default(), &file),
            file,
            ..Default::default()
        };
        (!config.is_null()).then_some(report)
    };
    files.iter().zip(1..).map(|(file, number)| (format!("node{number}"), to_answer(file))).collect()
}

/// A null stands for a missing object. Returns the new spec.
fn sync(previous: &mut SettingValues, object: &Value) -> Value {
    let object = object.is_object().then(|| SettingValues::from_json(object));
    let nodes = nodes_with_files(&[json!({"load_balancer": false, "status_page": {"anonymous": false}})]);
    let next = complete_spec(object.as_ref(), previous, &nodes);
    assert_eq!(complete_spec(Some(&next), &next, &nodes), next, "a second pass writes");
    assert_eq!(complete_spec(Some(&next), previous, &nodes), next, "after a power loss");
    *previous = next;
    previous.to_json()
}

#[test]
fn published_values_fill_only_the_sections_that_the_spec_lacks() {
    let published = values(json!({"clusterAddress": "10.9.0.5", "notifications": {"enabled": false},
        "backups": {"enabled": true, "time": "02:00", "timeZone": "Etc/UTC"}, "updates": {"window": ""}}));
    let mut spec = SettingValues::default();
    import_published_values(&mut spec, &published);
    assert_eq!(
        spec.to_json(),
        json!({"clusterAddress": "10.9.0.5", "backups": {"enabled": true, "time": "02:00"}})
    );
    let object = values(json!({"clusterAddress": "", "backups": {"enabled": true}}));
    spec = object.clone();
    import_published_values(&mut spec, &published);
    assert_eq!(spec, object);
}

#[test]
fn deletion_keeps_everything_and_omission_keeps_what_protects_the_cluster() {
    let record = &mut SettingValues::default();
    let kept = json!({"clusterAddress": "10.9.0.5", "backups": {"enabled": true, "keepDaily": 30},
        "timeZone": "Europe/Oslo", "updates": {"window": "sun 03:00", "timeZone": "Asia/Tokyo"}, "statusPage": {"anonymous": false}});
    let mut spec = kept.clone();
    (spec["ingress"], spec["ofLaterVersion"]) = (json!({"trustedProxies": ["10.0.0.0/8"]}), json!(1));
    assert_eq!(sync(record, &spec), spec);
    assert_eq!(sync(record, &Value::Null), spec);
    assert_eq!(sync(record, &json!({})), kept);
}

#[test]
fn first_spec_has_the_valid_keys_on_which_all_files_agree() {
    let file = |seconds: u32| json!({"pod_eviction_seconds": seconds, "node_monitor_grace_seconds": 1, "api_port": 1});
    let page = |anonymous: bool| json!({"status_page": {"anonymous": anonymous}});
    for (files, expected) in [
        (vec![file(60), file(60)], json!({"podEvictionSeconds": 60})),
        (vec![file(60), Value::Null], json!({})),
        (vec![file(60), file(30)], json!({})),
        (vec![page(true)], json!({})),
        (vec![page(true), page(false), Value::Null], json!({"statusPage": {"anonymous": false}})),
    ] {
        assert_eq!(create_initial_spec(Some("Etc/UTC"), &nodes_with_files(&files)).to_json(), expected);
    }
    assert_eq!(create_initial_spec(Some("Asia/Tokyo"), &NodeAnswers::new())["timeZone"], "Asia/Tokyo");
}

#[test]
fn later_files_do_not_change_the_spec_but_a_page_that_was_closed_does() {
    assert_eq!(sync(&mut SettingValues::default(), &json!({})), json!({}));
    let report = NodeSettingsReport { keeps_page_closed: true, ..Default::default() };
    let restored = values(json!({"statusPage": {"anonymous": true}}));
    let spec = complete_spec(Some(&restored), &restored, &[("node1".to_owned(), Some(report))].into());
    assert_eq!(spec.to_json(), json!({"statusPage": {"anonymous": false}}));
}

#[test]
fn file_values_have_contents_instead_of_paths_and_no_secrets() {
    let config = json!({"cluster_secret": "secret", "audit": {"policy": "/policy"},
        "registries": {"my_nas": {"username": "me", "password": "secret", "ca_file": "/ca", "insecure_skip_verify": false}}});
    assert_eq!(
        nodes_with_files(&[config])["node1"].as_ref().unwrap().file.to_json(),
        json!({"audit": {"policy": "text of /policy"}, "registries": {"my_nas": {"ca": "text of /ca", "insecureSkipVerify": false}}})
    );
}

#[test]
fn file_wins_but_opens_nothing_that_the_object_closes() {
    let open = values(json!({"statusPage": {"anonymous": true}, "registries": {"nas": {"insecure": true}},
        "ingress": {"httpPort": 81, "trustedProxies": ["10.0.0.0/8", "192.168.1.1/32"]}}));
    let strict =
        values(json!({"statusPage": {"anonymous": false}, "registries": {"nas": {"insecure": false}},
        "ingress": {"httpPort": 82, "trustedProxies": ["10.1.1.1/32"]}}));
    for (spec, file) in [(&open, &strict), (&strict, &open)] {
        let (in_effect, mut expected) = (resolve(spec, file), strict.clone());
        expected.insert("ingress/httpPort".into(), file["ingress/httpPort"].clone());
        assert_eq!(in_effect.select(|field| open.contains_key(field)), expected);
    }
}

#[test]
fn status_names_the_nodes_that_differ_and_does_not_change_with_time() {
    let spec = &values(json!({"loadBalancer": false, "ingress": {"httpPort": 80}}));
    let overriding = json!({"load_balancer": false, "ingress": {"http_port": 81}});
    let nodes = &nodes_with_files(&[json!({}), json!({"load_balancer": false}), Value::Null, overriding]);
    let none = &SettingValues::default();
    let inputs = StatusInputs {
        spec,
        published: none,
        generation: Some(2),
        leader: "node1",
        nodes,
        faults: &[],
        results: none,
    };
    let status = inputs.to_status(&Value::Null, Timestamp::UNIX_EPOCH);
    assert_eq!(
        status["nodes"],
        json!({"node1": {"state": "Differs", "inEffect": {"loadBalancer": true}}, "node3": {"state": "NoAnswer"},
            "node4": {"state": "Differs", "inEffect": {"ingress": {"httpPort": 81}}}})
    );
    assert_eq!(
        status["conditions"][0]["message"],
        "node1 still uses the earlier value of spec.loadBalancer. config.toml of node4 has another value of ingress.http_port."
    );
    assert_eq!(status["inEffect"]["loadBalancer"], true);
    assert_eq!(status["conditions"][0]["status"], "False");
    assert_eq!(inputs.to_status(&status, Timestamp::MAX), status);
}

#[test]
fn certificates_outlive_an_incomplete_file_and_a_deleted_object() {
    let record = &mut SettingValues::default();
    let mut apply = |object: &Value| sync(record, object);
    let acme = json!({"enabled": true, "agreeToTerms": true, "domains": ["example.org"]});
    let without_dns = json!({"certificates": {"homeCa": true, "acme": acme}});
    let mut with_dns = without_dns.clone();
    with_dns["certificates"]["acme"]["dns"] = json!({"provider": "duckdns", "secretName": "token"});
    for object in [&with_dns, &json!({}), &Value::Null, &json!({"certificates": {"acme": {"enabled": true}}})]
    {
        assert_eq!(apply(object), with_dns, "{object}");
    }
    assert_eq!(apply(&json!({"certificates": {"acme": acme}})), without_dns);
}
