//! A directory of releases for tests, which is also served on the loopback address.

use std::fs::{self, File};

use axum::extract::Path;
use axum::response::Redirect;
use axum::routing::get;
use http::StatusCode;
use update_bundle::{
    BundleManifest, INDEX_FILE_NAME, MANIFEST_FORMAT, ReleaseNotice, SigningKey, TrustedKeys, UpdateIndex,
    UpdateIndexEntry,
};

pub(crate) struct TestReleases {
    /// Signs the next bundles.
    pub(crate) signing_key: SigningKey,
    /// The keys of the nodes.
    pub(crate) keys: TrustedKeys,
    /// The next bundles have these notices.
    pub(crate) notices: Vec<ReleaseNotice>,
    directory: tempfile::TempDir,
    base_url: String,
    entries: Vec<UpdateIndexEntry>,
}

impl TestReleases {
    /// Serves each file at `/NAME`. `/latest/NAME` redirects there.
    pub(crate) async fn start() -> Self {
        let signing_key = SigningKey::generate().unwrap().0;
        let mut keys = TrustedKeys::default();
        keys.add_pem("test", &signing_key.public_key_pem()).unwrap();
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("keys")).unwrap();
        fs::write(directory.path().join("keys/test.pem"), signing_key.public_key_pem()).unwrap();
        let root = directory.path().to_owned();
        let send_file = move |Path(name): Path<String>| {
            std::future::ready(fs::read(root.join(name)).map_err(|_| StatusCode::NOT_FOUND))
        };
        let redirect = |Path(name): Path<String>| async move { Redirect::temporary(&format!("/{name}?a=b")) };
        let router =
            axum::Router::new().route("/{name}", get(send_file)).route("/latest/{name}", get(redirect));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let base_url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(axum::serve(listener, router).into_future());
        Self { signing_key, keys, notices: Vec::new(), directory, base_url, entries: Vec::new() }
    }

    pub(crate) fn url(&self, name: &str) -> String {
        format!("{}/{name}", self.base_url)
    }

    pub(crate) fn path(&self, name: &str) -> String {
        self.directory.path().join(name).display().to_string()
    }

    /// Writes `bramble-BOARD-VERSION.update`, and lists it in the index.
    pub(crate) fn publish(&mut self, board: &str, version: &str) {
        let root = format!("{board} {version}\n").repeat(60_000);
        let content = |name: &str| match self.notices.iter().find(|notice| notice.file_name() == name) {
            Some(notice) => notice.text.as_bytes(),
            None if name == "root.squashfs" => root.as_bytes(),
            None => &b"bramble.slot=a"[..],
        };
        let names = self
            .notices
            .iter()
            .map(ReleaseNotice::file_name)
            .chain(["boot/cmdline.txt", "root.squashfs"].map(String::from));
        let files = names.map(|name| update_bundle::describe_file(&name, content(&name)).unwrap()).collect();
        let manifest = BundleManifest {
            format: MANIFEST_FORMAT.to_owned(),
            version: version.to_owned(),
            board: board.to_owned(),
            arch: "arm64".to_owned(),
            files,
        };
        let name = format!("bramble-{board}-{version}.update");
        let output = File::create(self.path(&name)).unwrap();
        update_bundle::write_bundle(output, &manifest, &self.signing_key, |file| Ok(content(&file.name)))
            .unwrap();
        self.list(board, version, &name);
    }

    /// Adds an entry to the index.
    pub(crate) fn list(&mut self, board: &str, version: &str, url: &str) {
        self.entries.push(UpdateIndexEntry { version: version.into(), board: board.into(), url: url.into() });
        let text = UpdateIndex::new(self.entries.clone()).unwrap().to_json().unwrap();
        fs::write(self.path(INDEX_FILE_NAME), text).unwrap();
    }
}
