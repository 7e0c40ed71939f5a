//! Tests of the notice about a newer release.

use serde_json::json;

use crate::fake::node_object;
use crate::{CREATION_TIMESTAMP, test_dashboard};

#[tokio::test(start_paused = true)]
async fn page_reports_the_results_of_update_checks() {
    let page = test_dashboard().get_text("/").await;
    assert!(!page.contains("kube-config upgrade"), "{page}");

    let dashboard = test_dashboard();
    for (name, result) in [("a", "0.2.0"), ("b", "0.2.0"), ("c", "unknown"), ("d", "<script>")] {
        let mut node = node_object(name, "192.168.1.103", "True", &[], CREATION_TIMESTAMP);
        node["metadata"]["annotations"] = json!({ "bramble.io/update-available": result });
        dashboard.api.put_object("nodes", node);
    }
    assert!(dashboard.get_text("/").await.contains("A newer Bramble is available</strong> for a, b"));
    let page = dashboard.get_text_as("reader-token", "/").await;
    assert!(page.contains("Bramble 0.2.0 is available</strong> for a, b."), "{page}");
    assert!(page.contains("The check for updates fails</strong> on c."), "{page}");
    assert!(!page.contains("<script>") && !page.contains("Bramble unknown"), "{page}");
    assert!(
        dashboard.get_text_as("reader-token", "/api/status").await.contains(r#""updateAvailable":"0.2.0""#)
    );
}
