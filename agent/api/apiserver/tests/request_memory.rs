//! A request needs at most the memory that docs/reference/limits.md states. The allocator counts the memory of the whole
//! process, so this test has a binary of its own.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking, its helpers too")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use apiserver::{ApiServer, ApiServerConfig, BidirectionalStream, KubeletConnector, User};
use axum::body::Body;
use http::{Request, header};
use http_body_util::BodyExt;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use store::InMemoryKv;

/// An item `{},` has 3 bytes. With its defaults, its causes and the copies of the object, it can take 3 KiB.
const MAX_MULTIPLE: usize = 1000;
/// The number of items is limited, so the largest requests have a much smaller multiple.
const MAX_PEAK_BYTES: usize = 64 * BODY_LIMIT;
const BODY_LIMIT: usize = 3 << 20;

static USED_BYTES: AtomicUsize = AtomicUsize::new(0);
static PEAK_BYTES: AtomicUsize = AtomicUsize::new(0);

struct CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

#[allow(unsafe_code)]
// SAFETY: Both functions pass their arguments unchanged to the system's allocator.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        PEAK_BYTES.fetch_max(USED_BYTES.fetch_add(layout.size(), Relaxed) + layout.size(), Relaxed);
        // SAFETY: The caller has the same obligations.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        USED_BYTES.fetch_sub(layout.size(), Relaxed);
        // SAFETY: The caller has the same obligations.
        unsafe { System.dealloc(pointer, layout) }
    }
}

struct UnreachableKubelets;

#[async_trait::async_trait]
impl KubeletConnector for UnreachableKubelets {
    async fn connect(&self, _: &Value) -> std::io::Result<Box<dyn BidirectionalStream>> {
        Err(std::io::Error::other("no route to host"))
    }
}

/// The API version, the kind, the fields of an object with its list in place of `ITEMS`, and an item with its index in place of `#`.
const SHAPES: [[&str; 4]; 12] = [
    ["v1", "Service", r#""spec":{"ports":[{"port":80}],"externalIPs":[ITEMS]}"#, r#""x""#],
    ["v1", "Service", r#""spec":{"ports":[ITEMS]}"#, "{}"],
    ["v1", "Service", r#""spec":{"ports":[{"port":80}],"externalIPs":[ITEMS]}"#, r#""010.0.0.1""#],
    ["v1", "Service", r#""spec":{"ports":[{"port":80}],"selector":{ITEMS}}"#, r#""!#":"!""#],
    ["v1", "Pod", r#""spec":{"containers":[ITEMS]}"#, "{}"],
    ["v1", "Pod", r#""spec":{"containers":[{"name":"a","image":"a","env":[ITEMS]}]}"#, r#"{"name":"a"}"#],
    ["v1", "ConfigMap", r#""data":{ITEMS}"#, r#""!#":"""#],
    ["v1", "Secret", "ITEMS", r#""unknown#":1"#],
    ["apps/v1", "Deployment", r#""spec":{"template":{"spec":{"volumes":[ITEMS]}}}"#, r#"{"name":"!"}"#],
    ["rbac.authorization.k8s.io/v1", "Role", r#""rules":[ITEMS]"#, "{}"],
    ["example.org/v1", "Widget", r#""ports":[ITEMS]"#, r#""""#],
    ["example.org/v1", "Widget", "ITEMS", r#""unknown#":1"#],
];

fn generate_body([version, kind, fields, item]: [&str; 4], name: &str, size: usize) -> String {
    let mut items = item.replace('#', "0");
    for index in 1.. {
        if items.len() >= size {
            break;
        }
        items += ",";
        items += &item.replace('#', &index.to_string());
    }
    let fields = fields.replace("ITEMS", &items);
    format!(r#"{{"apiVersion":"{version}","kind":"{kind}","metadata":{{"name":"{name}"}},{fields}}}"#)
}

/// Returns the status code.
async fn send(api: &ApiServer, method: &str, path: &str, body: String) -> u16 {
    let media_type = if method == "PATCH" { "application/apply-patch+yaml" } else { "application/json" };
    let request = Request::builder().method(method).uri(path).header(header::CONTENT_TYPE, media_type);
    let (parts, body) =
        api.handle(request.extension(User::admin()).body(Body::from(body)).unwrap()).await.into_parts();
    let warnings = parts.headers.get_all(header::WARNING);
    assert!(warnings.iter().count() <= 65, "{path}");
    assert!(warnings.iter().map(|warning| warning.len()).sum::<usize>() < 20 << 10, "{path}");
    body.collect().await.unwrap();
    parts.status.as_u16()
}

async fn start_server() -> (ApiServer, tokio::sync::watch::Sender<bool>) {
    let (leadership, is_leader) = tokio::sync::watch::channel(true);
    let store = || Arc::new(InMemoryKv::new(4096));
    let api = ApiServer::new(
        ApiServerConfig::default(),
        store(),
        store(),
        is_leader,
        Arc::new(UnreachableKubelets),
    );
    api.bootstrap().await.unwrap();
    let schema =
        json!({"type": "object", "properties": {"ports": {"type": "array", "items": {"type": "integer"}}}});
    let definition = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "widgets.example.org"},
        "spec": {"group": "example.org", "scope": "Namespaced", "names": {"kind": "Widget", "plural": "widgets"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}]}});
    let path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    assert_eq!(send(&api, "POST", path, definition.to_string()).await, 201);
    (api, leadership)
}

#[tokio::test]
async fn requests_need_a_bounded_multiple_of_their_size() {
    let (api, _leadership) = start_server().await;
    let mut random = StdRng::seed_from_u64(86);
    let (mut worst_multiple, mut worst_peak) = ((0, String::new()), (0, String::new()));
    for (number, shape @ [version, kind, ..]) in SHAPES.into_iter().enumerate() {
        let root = if version == "v1" { "api" } else { "apis" };
        let collection = format!("/{root}/{version}/namespaces/default/{}s", kind.to_lowercase());
        // The first request of a kind also builds its schema, which stays.
        send(&api, "POST", &collection, generate_body(shape, &format!("first-{number}"), 0)).await;
        // The largest size is about the most that the decoder accepts of the smallest items.
        for sizes in [4 << 10..16 << 10, 16 << 10..128 << 10, 512 << 10..1100 << 10] {
            let size = random.random_range(sizes);
            let name = format!("object-{number}-{size}");
            let (method, path) = match random.random_range(0..3) {
                0 => ("POST", collection.clone()),
                1 => ("POST", format!("{collection}?fieldValidation=Strict")),
                _ => ("PATCH", format!("{collection}/{name}?fieldManager=test")),
            };
            let body = generate_body(shape, &name, size);
            let (size, bytes_before) = (body.len(), USED_BYTES.load(Relaxed));
            PEAK_BYTES.store(bytes_before, Relaxed);
            let code = send(&api, method, &path, body).await;
            let peak = PEAK_BYTES.load(Relaxed) - bytes_before;
            let case = format!("{method} {path}, {size} bytes of {}: {code}, {peak} bytes", shape[3]);
            println!("multiple {}: {case}", peak / size);
            assert!(![401, 403, 404, 405, 415, 429].contains(&code), "the object was not read: {case}");
            worst_multiple = worst_multiple.max((peak / size, case.clone()));
            worst_peak = worst_peak.max((peak, case));
        }
    }
    assert!(
        worst_multiple.0 <= MAX_MULTIPLE && worst_peak.0 <= MAX_PEAK_BYTES,
        "worst multiple: {worst_multiple:?}\nworst peak: {worst_peak:?}"
    );
}
