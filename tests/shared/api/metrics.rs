//! The metrics of the API server, the controllers and the scheduler in a cluster of several nodes.

use k8s_openapi::api::core::v1::Service;
use tests::TestCluster;

#[test]
fn scraper_of_all_nodes_gets_the_counters_once() {
    let cluster =
        TestCluster::shared("metrics", "kubectl delete clusterrolebinding scraper --ignore-not-found");
    cluster.run(1, "kubectl create serviceaccount scraper");
    cluster.run(1, "kubectl create clusterrolebinding scraper --clusterrole=system:monitoring --serviceaccount=metrics:scraper");
    cluster.run(1, "kubectl create deployment counted --image=luxas/nginx-test");
    cluster.wait_for_deployment("counted", 1);
    let token = cluster.run(1, "kubectl create token scraper").trim().to_owned();
    let read_metrics = |address: &str, options: &str| {
        let line =
            format!("curl -fksS -H 'Authorization: Bearer {token}' {options} https://{address}/metrics");
        cluster.run(1, &line)
    };
    let scraper = "-H 'X-Prometheus-Scrape-Timeout-Seconds: 10'";
    let nodes = [1, 2, 3].map(|node| format!("{}:6443", cluster.node_address(node)));
    let has_counters = |text: &str| text.contains("apiserver_request_total{");

    // A change of the leader between two scrapes changes the count, so the round is repeated then.
    cluster.wait_until("exactly one node has the counters", |_| {
        let scrapes = nodes.each_ref().map(|node| read_metrics(node, scraper));
        assert!(scrapes.iter().all(|text| text.contains("kubernetes_build_info{")), "{scrapes:?}");
        (scrapes.iter().filter(|text| has_counters(text)).count() == 1).then_some(())
    });
    let service = cluster.api::<Service>().in_namespace("default").get("kubernetes");
    let service_address = service.spec.and_then(|spec| spec.cluster_ip).expect("a cluster IP");
    cluster.wait_until_caught_up();
    assert!(has_counters(&read_metrics(&service_address, scraper)));
    assert!(nodes.iter().all(|node| has_counters(&read_metrics(node, ""))));

    let text = cluster.get_from_api(1, "/metrics").expect("the metrics");
    for series in [
        "apiserver_client_certificate_expiration_seconds_count",
        r#"workqueue_adds_total{name="deployment-controller"}"#,
        r#"scheduler_scheduling_attempt_duration_seconds_count{profile="default-scheduler",result="scheduled"}"#,
    ] {
        let value = text.lines().find_map(|line| line.strip_prefix(series)?.trim().parse::<u64>().ok());
        assert!(value.is_some_and(|value| value > 0), "{series}: {value:?}");
    }
}
