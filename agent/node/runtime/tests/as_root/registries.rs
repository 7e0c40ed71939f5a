//! Tests image pulls, from a real registry and from mock servers with unusual behavior.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU16, Ordering};
use std::time::{Duration, Instant};

use crate::common::registry::{ImageFiles, MockServer, RealRegistry, http_response, reserve_port};
use crate::common::{TarBuilder, TestImage, TestNode, busybox_layer, list_layer_files, sha256_hex};
use futures::StreamExt;
use runtime::{
    ContainerRuntime, LayerContent, LayerSource, RegistryAuth, RegistryConfig, RegistryConfigs, RuntimeError,
};

#[tokio::test(flavor = "multi_thread")]
async fn images_are_pulled_from_a_registry() {
    let registry = RealRegistry::start().await;
    let node = TestNode::without_image(registry.registry_configs()).await;
    let second_layer = TarBuilder::new().file("hello", 0o644, b"from the second layer\n").into_bytes();
    let image = TestImage::new(vec![busybox_layer(), second_layer]);
    let (digest, _) = registry.push_image("a/b", "1", &image).await;
    let name = format!("{}/a/b:1", registry.host);

    // Two concurrent pulls of the same image share one download. The caller receives the progress.
    let (sender, mut progress) = tokio::sync::mpsc::channel(1000);
    let (first_pull, second_pull) = tokio::join!(
        node.runtime.pull_image(&name, None, Some(sender)),
        node.runtime.pull_image(&name, None, None)
    );
    let pulled_image = first_pull.unwrap();
    assert_eq!(pulled_image, second_pull.unwrap());
    assert_eq!(pulled_image.id, image.image_id());
    assert_eq!(pulled_image.tags, [name.as_str()]);
    assert_eq!(pulled_image.digests, [format!("{}/a/b@{digest}", registry.host)]);
    let mut last_progress = None;
    while let Some(p) = progress.recv().await {
        last_progress = Some(p);
    }
    let last_progress = last_progress.unwrap();
    assert_eq!(last_progress.layers, (2, 2));
    assert_eq!(last_progress.bytes.0, last_progress.bytes.1);
    assert_eq!(
        std::fs::read_dir(node.dir.path().join("lib/images/ingest")).unwrap().count(),
        0,
        "downloaded layers are deleted after unpacking"
    );

    // A container sees the files of both layers.
    let mut spec = node.container_spec("a", "cat /hello");
    spec.image = pulled_image.id.clone();
    assert_eq!(node.run_container(spec).await, (0, "from the second layer\n".into()));
    let error = node.runtime.remove_image(&pulled_image.id).await.unwrap_err();
    assert!(error.to_string().contains("used by a container"), "{error}");

    let image_by_digest =
        node.runtime.pull_image(&format!("{}/a/b@{digest}", registry.host), None, None).await.unwrap();
    assert_eq!(image_by_digest.id, pulled_image.id);
    // A layer that is already unpacked is not downloaded again. The registry does not even have its blob any
    // more.
    let (_, base_blob) = registry.push_image("base", "1", &TestImage::new(vec![busybox_layer()])).await;
    let third_layer = TarBuilder::new().file("hello", 0o644, b"another").into_bytes();
    registry.push_image("c", "1", &TestImage::new(vec![busybox_layer(), third_layer])).await;
    std::fs::remove_file(registry.blob_path(&base_blob)).unwrap();
    node.runtime.pull_image(&format!("{}/c:1", registry.host), None, None).await.unwrap();
    assert_eq!(list_layer_files(&node).iter().filter(|n| !n.ends_with(".size")).count(), 3);
    registry.push_image("base", "1", &TestImage::new(vec![busybox_layer()])).await;

    // An image from a mirror of docker.io is still named after docker.io.
    registry.push_image("library/nginx", "latest", &image).await;
    let mirrored_image = node.runtime.pull_image("nginx", None, None).await.unwrap();
    assert!(mirrored_image.tags.contains(&"docker.io/library/nginx:latest".to_owned()));
    node.clean_up().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_pulls_with_common_layers_do_not_deadlock() {
    let registry = RealRegistry::start().await;
    let node = TestNode::without_image(registry.registry_configs()).await;
    let layer = |name: &str| TarBuilder::new().file(name, 0o644, b"x").into_bytes();
    let (a, b, c) = (layer("a"), layer("b"), layer("c"));
    // Build steps that change no file all produce the same layer, so it can occur several times in an image.
    registry
        .push_image("twice", "1", &TestImage::new(vec![a.clone(), b.clone(), a.clone(), c, a.clone()]))
        .await;
    registry.push_image("one", "1", &TestImage::new(vec![a.clone(), b.clone()])).await;
    registry.push_image("other", "1", &TestImage::new(vec![b, a])).await;
    let pulls = ["twice", "one", "other"].map(|name| {
        let (runtime, name) = (node.runtime.clone(), format!("{}/{name}:1", registry.host));
        tokio::spawn(async move { runtime.pull_image(&name, None, None).await.map(drop) })
    });
    for pull in pulls {
        let result = tokio::time::timeout(std::time::Duration::from_secs(30), pull).await;
        result.expect("the pull hangs").unwrap().unwrap();
    }
    assert_eq!(std::fs::read_dir(node.dir.path().join("lib/images/ingest")).unwrap().count(), 0);
    node.clean_up().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_pulls_download_a_common_layer_once() {
    let layer = |name: &str| TarBuilder::new().file(name, 0o644, b"x").into_bytes();
    let files = ["a", "b"]
        .map(|name| ImageFiles::new(name, "1", &TestImage::new(vec![layer("common"), layer(name)])));
    let server = MockServer::start(move |_, request| {
        files[usize::from(request.path.starts_with("/v2/b/"))].respond(request)
    })
    .await;
    let node = TestNode::without_image(RegistryConfigs::default()).await;
    let pull = async |name: &str| {
        node.runtime.pull_image(&format!("{}/{name}:1", server.host), None, None).await.unwrap();
    };
    tokio::join!(pull("a"), pull("b"));
    let (requests, common_digest) = (server.take_requests(), sha256_hex(&layer("common")));
    let download_count = requests.iter().filter(|request| request.ends_with(&common_digest)).count();
    assert_eq!(download_count, 1, "{requests:?}");
    node.clean_up().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn layer_is_complete_after_an_interrupted_download() {
    let content: Vec<u8> = (0..3_000_000_u32).map(|i| (i % 251) as u8).collect();
    for supports_ranges in [true, false] {
        let layer = TarBuilder::new().file("data", 0o644, &content).into_bytes();
        let layer_path = format!("/v2/a/blobs/sha256:{}", sha256_hex(&layer));
        let files = ImageFiles::new("a", "1", &TestImage::new(vec![layer.clone()]));
        let server = MockServer::start(move |_, request| {
            let (first_half, second_half) = layer.split_at(layer.len() / 2);
            match request.headers.get("range") {
                _ if request.path != layer_path => files.respond(request),
                None => http_response(200, &[], first_half),
                Some(range) if supports_ranges => {
                    assert_eq!(range.to_str().unwrap(), format!("bytes={}-", first_half.len()));
                    http_response(206, &[], second_half)
                }
                Some(_) => http_response(200, &[], &layer),
            }
        })
        .await;
        let node = TestNode::without_image(RegistryConfigs::default()).await;
        node.runtime.pull_image(&format!("{}/a:1", server.host), None, None).await.unwrap();
        let layer_dir = list_layer_files(&node).into_iter().find(|name| !name.ends_with(".size")).unwrap();
        let file = node.dir.path().join("lib/layers").join(layer_dir).join("data");
        assert!(std::fs::read(file).unwrap() == content);
        node.clean_up().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_data_of_an_earlier_download_is_replaced() {
    let registry = RealRegistry::start().await;
    let node = TestNode::without_image(registry.registry_configs()).await;
    let (_, blob) = registry.push_image("a", "1", &image_with_file(b"precious")).await;
    let partial_path = node.dir.path().join(format!("lib/images/ingest/{blob}.partial"));
    std::fs::write(&partial_path, [0; 20]).unwrap();
    node.runtime.pull_image(&format!("{}/a:1", registry.host), None, None).await.unwrap();
    assert!(!partial_path.exists());
    node.clean_up().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_foreign_and_corrupt_images_are_refused() {
    let registry = RealRegistry::start().await;
    let node = TestNode::without_image(registry.registry_configs()).await;
    let image_name = |path: &str| format!("{}/{path}", registry.host);
    let layer = |content: &[u8]| TarBuilder::new().file("f", 0o644, content).into_bytes();

    let error = node.runtime.pull_image(&image_name("no/such:1"), None, None).await.unwrap_err();
    assert!(matches!(error, RuntimeError::ImageNotFound { .. }), "{error}");

    let mut foreign_image = TestImage::new(vec![layer(b"x")]);
    foreign_image.architecture = "riscv64".into();
    let (foreign_digest, _) = registry.push_image("f", "single", &foreign_image).await;
    let index = serde_json::json!({ "schemaVersion": 2, "manifests": [{
        "mediaType": "application/vnd.oci.image.manifest.v1+json", "digest": foreign_digest,
        "size": std::fs::metadata(registry.blob_path(&foreign_digest[7..])).unwrap().len(),
        "platform": { "architecture": "riscv64", "os": "linux" },
    }]});
    registry
        .put_content(
            "f/manifests/index",
            "application/vnd.oci.image.index.v1+json",
            index.to_string().into_bytes(),
        )
        .await;
    let error = node.runtime.pull_image(&image_name("f:index"), None, None).await.unwrap_err();
    let RuntimeError::WrongArchitecture { wanted, offered, .. } = &error else { panic!("{error}") };
    assert!(wanted.starts_with("linux/") && offered == "linux/riscv64", "{error}");
    // An image without an index is accepted although its config names another platform, because many build
    // tools write the platform of the machine they run on.
    let image = node.runtime.pull_image(&image_name("f:single"), None, None).await.unwrap();
    node.runtime.remove_image(&image.id).await.unwrap();

    let (_, blob) = registry.push_image("corrupt", "1", &TestImage::new(vec![layer(b"precious")])).await;
    let path = registry.blob_path(&blob);
    let blob_content = std::fs::read(&path).unwrap();
    let mut corrupt_content = blob_content.clone();
    let middle = corrupt_content.len() / 2;
    corrupt_content[middle] ^= 0xff;
    std::fs::write(&path, &corrupt_content).unwrap();
    let error = node.runtime.pull_image(&image_name("corrupt:1"), None, None).await.unwrap_err().to_string();
    assert!(error.contains("wrong digest"), "{error}");
    assert!(node.runtime.list_images().await.is_empty());
    // The pull succeeds with the correct blob, and continues the partial download.
    std::fs::write(&path, &blob_content).unwrap();
    std::fs::write(
        node.dir.path().join(format!("lib/images/ingest/{blob}.partial")),
        &blob_content[..blob_content.len() / 2],
    )
    .unwrap();
    node.runtime.pull_image(&image_name("corrupt:1"), None, None).await.unwrap();

    drop(registry);
    let error = node.runtime.pull_image("docker.io/x/y:1@sha256:zz", None, None).await.unwrap_err();
    assert!(matches!(error, RuntimeError::InvalidReference { .. }), "{error}");
    node.clean_up().await;
}

/// Another node that has one layer, or a damaged copy of it.
struct TestPeer(Vec<u8>);

#[async_trait::async_trait]
impl LayerSource for TestPeer {
    async fn open_layer(&self, _: &str, _: u64, offset: u64) -> Option<LayerContent> {
        let rest = self.0.get(usize::try_from(offset).unwrap()..)?.to_vec();
        Some(futures::stream::once(async { Ok(rest.into()) }).boxed())
    }

    fn has_peers(&self) -> bool {
        true
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn layers_come_from_other_nodes_if_these_are_reliable() {
    let registry = RealRegistry::start().await;
    let layer = TarBuilder::new().file("f", 0o644, b"content").into_bytes();
    let (_, blob) = registry.push_image("a", "1", &TestImage::new(vec![layer])).await;
    let blob_path = registry.blob_path(&blob);
    let content = std::fs::read(&blob_path).unwrap();
    let mut damaged_content = content.clone();
    damaged_content[20] ^= 0xff;
    let half = content[..content.len() / 2].to_vec();
    for (peer_content, is_in_registry) in [(half, true), (damaged_content, true), (content, false)] {
        if !is_in_registry {
            std::fs::remove_file(&blob_path).unwrap();
        }
        let node = TestNode::without_image(registry.registry_configs()).await;
        let sharing = node.runtime.image_sharing();
        let guard = sharing.connect(Arc::new(TestPeer(peer_content)));
        node.runtime.pull_image(&format!("{}/a:1", registry.host), None, None).await.unwrap();
        // The unpacked layer is kept for other nodes.
        assert!(sharing.layers.available_bytes(&format!("sha256:{blob}")).await.is_some());
        drop(guard);
        node.clean_up().await;
    }
}

#[tokio::test]
async fn connection_error_of_a_registry_is_reported() {
    let reserved_port = reserve_port();
    let unused_address = reserved_port.local_addr().unwrap();
    let mut registries = RegistryConfigs::default();
    registries
        .hosts
        .insert(unused_address.to_string(), RegistryConfig { use_plain_http: true, ..Default::default() });
    let node = TestNode::without_image(registries).await;
    let error = node.runtime.pull_image(&format!("{unused_address}/x:1"), None, None).await.unwrap_err();
    let text = error.to_string();
    assert!(matches!(error, RuntimeError::RegistryUnreachable { .. }) && text.contains("refused"), "{text}");
    node.clean_up().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn private_images_require_credentials() {
    let registry = RealRegistry::start_private().await;
    let node = TestNode::without_image(registry.registry_configs()).await;
    registry
        .push_image("p", "1", &TestImage::new(vec![TarBuilder::new().file("a", 0o644, b"").into_bytes()]))
        .await;
    let name = format!("{}/p:1", registry.host);
    let registry_auth =
        |password: &str| Some(RegistryAuth { username: "bramble".into(), password: password.into() });
    for auth in [None, registry_auth("guess")] {
        let error = node.runtime.pull_image(&name, auth, None).await.unwrap_err();
        assert!(matches!(&error, RuntimeError::PullRefused { why, .. } if why.contains("401")), "{error}");
    }
    node.runtime.pull_image(&name, registry_auth("secret"), None).await.unwrap();
    node.clean_up().await;
}

fn image_with_file(content: &[u8]) -> TestImage {
    TestImage::new(vec![TarBuilder::new().file("f", 0o644, content).into_bytes()])
}

fn registry_auth(username: &str, password: &str) -> Option<RegistryAuth> {
    Some(RegistryAuth { username: username.into(), password: password.into() })
}

/// Refuses requests without a token of this host, and answers requests for a token. Returns `None` for
/// authorized requests.
fn require_token(
    host: &str,
    request: &crate::common::registry::ReceivedRequest,
) -> Option<axum::http::Response<Vec<u8>>> {
    if request.path.starts_with("/token?") {
        assert!(request.path.contains("scope=repository%3Ateam%2Fapp%3Apull"), "{}", request.path);
        return Some(http_response(200, &[], format!(r#"{{"token":"{host}"}}"#).as_bytes()));
    }
    if request.authorization() == format!("Bearer {host}") {
        return None;
    }
    assert_eq!(request.authorization(), "", "the client sent the token of another host");
    let challenge =
        format!(r#"Bearer realm="http://{host}/token",service="s",scope="repository:team/app:pull""#);
    Some(http_response(401, &[("www-authenticate", &challenge)], b""))
}

#[tokio::test(flavor = "multi_thread")]
async fn redirected_pulls_get_a_token_from_the_new_host() {
    let image = image_with_file(b"moved");
    let files = ImageFiles::new("team/app", "1", &image);
    let target_registry = MockServer::start(move |host, request| {
        require_token(host, request).unwrap_or_else(|| files.respond(request))
    })
    .await;
    let target_host = target_registry.host.clone();
    let redirecting_registry = MockServer::start(move |host, request| {
        require_token(host, request).unwrap_or_else(|| {
            http_response(307, &[("location", &format!("http://{target_host}{}", request.path))], b"")
        })
    })
    .await;
    // Registries on a loopback address are accessed over plain HTTP without any configuration.
    let node = TestNode::without_image(RegistryConfigs::default()).await;
    let name = format!("{}/team/app:1", redirecting_registry.host);
    let pulled_image = node.runtime.pull_image(&name, None, None).await.unwrap();
    assert_eq!((pulled_image.id, pulled_image.tags), (image.image_id(), vec![name]));
    node.clean_up().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tag_is_checked_without_downloading_the_manifest() {
    let tag_has_moved = Arc::new(AtomicBool::new(false));
    let (old_image, new_image) = (image_with_file(b"old"), image_with_file(b"new"));
    let files = [ImageFiles::new("a", "1", &old_image), ImageFiles::new("a", "1", &new_image)];
    let is_tag_moved = tag_has_moved.clone();
    let server = MockServer::start(move |_, request| {
        files[usize::from(is_tag_moved.load(Ordering::Relaxed))].respond(request)
    })
    .await;
    let node = TestNode::without_image(RegistryConfigs::default()).await;
    let name = format!("{}/a:1", server.host);
    assert_eq!(node.runtime.pull_image(&name, None, None).await.unwrap().id, old_image.image_id());
    assert!(!server.take_requests().is_empty());
    for _ in 0..2 {
        assert_eq!(node.runtime.pull_image(&name, None, None).await.unwrap().id, old_image.image_id());
        assert_eq!(server.take_requests(), ["HEAD /v2/a/manifests/1"]);
    }
    tag_has_moved.store(true, Ordering::Relaxed);
    assert_eq!(node.runtime.pull_image(&name, None, None).await.unwrap().id, new_image.image_id());
    assert!(node.runtime.get_image(&old_image.image_id()).await.unwrap().tags.is_empty());
    // The tag moves back to an image that is still stored.
    server.take_requests();
    tag_has_moved.store(false, Ordering::Relaxed);
    assert_eq!(node.runtime.pull_image(&name, None, None).await.unwrap().id, old_image.image_id());
    assert_eq!(server.take_requests(), ["HEAD /v2/a/manifests/1"]);
    assert_eq!(node.runtime.get_image(&name).await.unwrap().id, old_image.image_id());
    node.clean_up().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn registry_rate_limit_is_respected() {
    let refusals = Arc::new(AtomicI32::new(1));
    let files = ImageFiles::new("a", "1", &image_with_file(b"x"));
    let remaining_refusals = refusals.clone();
    let server = MockServer::start(move |_, request| {
        let text =
            br#"{"errors":[{"code":"TOOMANYREQUESTS","message":"You have reached your pull rate limit."}]}"#;
        match remaining_refusals.fetch_sub(1, Ordering::Relaxed) {
            1 => http_response(429, &[("retry-after", "1")], text),
            2.. => http_response(429, &[("retry-after", "3000")], text),
            _ => files.respond(request),
        }
    })
    .await;
    let node = TestNode::without_image(RegistryConfigs::default()).await;
    let name = format!("{}/a:1", server.host);
    let start = Instant::now();
    node.runtime.pull_image(&name, None, None).await.unwrap();
    assert!(
        start.elapsed() >= Duration::from_secs(1),
        "the pull waits if the registry asks for a short pause"
    );
    // If the registry asks for a long pause, the pull fails with the registry's message. Until then, further
    // pulls fail without a request.
    refusals.store(9, Ordering::Relaxed);
    server.take_requests();
    for expected in [2, 0] {
        let error = node.runtime.pull_image(&name, None, None).await.unwrap_err().to_string();
        assert!(error.contains("You have reached your pull rate limit."), "{error}");
        assert_eq!(
            server.take_requests().len(),
            expected,
            "one HEAD request, and one GET request for the reason"
        );
    }
    // Registries limit each account separately.
    refusals.store(0, Ordering::Relaxed);
    node.runtime.pull_image(&name, registry_auth("me", "p"), None).await.unwrap();
    node.clean_up().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn passwords_and_identity_tokens_are_exchanged_for_access_tokens() {
    let files = ImageFiles::new("team/app", "1", &image_with_file(b"x"));
    let server = MockServer::start(move |host, request| {
        if request.path.starts_with("/token") {
            let has_identity_token = request.method == "POST"
                && request.body.contains("grant_type=refresh_token&refresh_token=long%2Blived");
            // This is `me:secret` in Base64.
            let has_password = request.method == "GET" && request.authorization() == "Basic bWU6c2VjcmV0";
            return if has_identity_token || has_password {
                http_response(200, &[], br#"{"access_token":"t"}"#)
            } else {
                http_response(401, &[], br#"{"details":"incorrect username or password"}"#)
            };
        }
        match request.authorization() {
            "Bearer t" => files.respond(request),
            _ => http_response(
                401,
                &[("www-authenticate", &format!(r#"Bearer realm="http://{host}/token""#))],
                b"",
            ),
        }
    })
    .await;
    let node = TestNode::without_image(RegistryConfigs::default()).await;
    let name = format!("{}/team/app:1", server.host);
    for auth in [None, registry_auth("me", "wrong"), registry_auth("", "short")] {
        let error = node.runtime.pull_image(&name, auth, None).await.unwrap_err().to_string();
        assert!(error.contains("incorrect username or password"), "{error}");
    }
    for auth in [
        registry_auth("me", "secret"),
        registry_auth("", "long+lived"),
        registry_auth("<token>", "long+lived"),
    ] {
        node.runtime.pull_image(&name, auth, None).await.unwrap();
        let id = node.runtime.get_image(&name).await.unwrap().id;
        node.runtime.remove_image(&id).await.unwrap();
    }
    node.clean_up().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn brief_rate_limits_and_interrupted_layers_do_not_fail_a_pull() {
    let files = ImageFiles::new("a", "1", &image_with_file(&[1; 9000]));
    let requests = AtomicI32::new(0);
    let server = MockServer::start(move |_, request| {
        if requests.fetch_add(1, Ordering::Relaxed) % 4 == 0 {
            return http_response(429, &[], b"");
        }
        let range = request.headers.get("range").map_or("0", |range| range.to_str().unwrap());
        let offset: usize = range.trim_start_matches("bytes=").trim_end_matches('-').parse().unwrap();
        let part: Vec<u8> = files.respond(request).into_body().into_iter().skip(offset).take(1000).collect();
        http_response(206, &[], &part)
    })
    .await;
    let node = TestNode::without_image(RegistryConfigs::default()).await;
    node.runtime.pull_image(&format!("{}/a:1", server.host), None, None).await.unwrap();
    node.clean_up().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn outage_of_a_registry_differs_from_a_refusal() {
    let node = TestNode::without_image(RegistryConfigs::default()).await;
    let check = async |(status, is_outage, requests): (u16, bool, usize)| {
        let server =
            MockServer::start(move |_, _| http_response(status, &[("location", "/")], b"<html>")).await;
        let error = node.runtime.pull_image(&format!("{}/a:1", server.host), None, None).await.unwrap_err();
        assert_eq!(matches!(error, RuntimeError::RegistryUnreachable { .. }), is_outage, "{error}");
        assert_eq!(error.is_refusal(), !is_outage, "{error}");
        assert_eq!(server.take_requests().len(), requests, "{error}");
    };
    let outages = [(200, true, 1), (302, true, 11), (429, true, 5), (503, true, 5), (511, true, 1)];
    let refusals = [401, 403, 404].map(|status| (status, false, 1));
    futures::future::join_all(outages.into_iter().chain(refusals).map(&check)).await;
    node.clean_up().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_mirror_that_has_provided_an_image_can_refuse_it() {
    let (files, status) = (ImageFiles::new("a", "1", &image_with_file(b"x")), Arc::new(AtomicU16::new(200)));
    let mirror_status = status.clone();
    let mirror = MockServer::start(move |_, request| match mirror_status.load(Ordering::Relaxed) {
        200 => files.respond(request),
        status => http_response(status, &[], b""),
    })
    .await;
    let empty_mirror = MockServer::start(|_, _| http_response(404, &[], b"")).await;
    let reserved_port = reserve_port();
    let host = reserved_port.local_addr().unwrap().to_string();
    let mirrors = Some([&empty_mirror, &mirror].map(|server| format!("http://{}", server.host)).into());
    let hosts = [(host.clone(), RegistryConfig { mirrors, ..Default::default() })].into();
    let (node, name) = (TestNode::without_image(RegistryConfigs { hosts }).await, format!("{host}/a:1"));
    node.runtime.pull_image(&name, None, None).await.unwrap();
    for (code, is_outage) in [(503, true), (404, false)] {
        status.store(code, Ordering::Relaxed);
        let error = node.runtime.pull_image(&name, None, None).await.unwrap_err();
        assert_eq!(matches!(error, RuntimeError::RegistryUnreachable { .. }), is_outage, "{error}");
    }
    node.clean_up().await;
}
