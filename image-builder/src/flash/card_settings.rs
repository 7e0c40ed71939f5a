//! Writes the settings of a single card to `bramble.toml` on its boot partition.

use std::fs::{File, OpenOptions};
use std::io::{BufReader, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use backhand::{FilesystemReader, InnerNode};
use card_settings::{CardNodeSettings, HostnameError, MIN_CLUSTER_SECRET_LENGTH, NodeRole, NodeRoleError};
use ring::rand::SecureRandom;
use toml_edit::DocumentMut;

use crate::disk::boot_partition::{BootPartition, read_partition_table};

/// The settings file on the boot partition. Users can edit it, too.
const SETTINGS_FILE: &str = "bramble.toml";
/// The settings of the layers, in the root file system.
const DEFAULT_SETTINGS_FILE: &str = "/usr/share/bramble/defaults.toml";
const TIME_ZONE_DIRECTORY: &str = "/usr/share/zoneinfo";
const MAX_SETTINGS_SIZE: u64 = 256 * 1024;

/// The settings that can be different on each card.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CardSettings {
    pub(crate) hostname: Option<String>,
    pub(crate) role: Option<String>,
    pub(crate) timezone: Option<String>,
    pub(crate) secret: Option<String>,
    pub(crate) ssh_keys: Vec<String>,
}

impl CardSettings {
    /// Writes the settings to a card with an image, and syncs the card.
    pub(crate) fn write_to_card(&self, card: &File) -> Result<()> {
        if *self == Self::default() {
            return Ok(());
        }
        {
            let boot = BootPartition::open(card)?;
            let root = boot.root_directory();
            let text = read_settings_text(&boot)?;
            let new_text =
                self.apply_to_text(&text).with_context(|| format!("the image's {SETTINGS_FILE}"))?;
            let mut file = root.create_file(SETTINGS_FILE)?;
            file.truncate()?;
            file.write_all(new_text.as_bytes())?;
            file.flush()?;
        }
        card.sync_all()?;
        Ok(())
    }

    /// Returns the text of `bramble.toml` with these settings. Comments are kept.
    fn apply_to_text(&self, text: &str) -> Result<String> {
        // If the template's example stayed, a user who enables it would get a duplicate key.
        let is_kept = |line: &&str| self.timezone.is_none() || !line.starts_with("#timezone = ");
        let text: String = text.split_inclusive('\n').filter(is_kept).collect();
        let mut document: DocumentMut = text.parse()?;
        if !self.ssh_keys.is_empty() {
            if !document.contains_key("ssh") {
                document = add_ssh_table(&text)?;
            }
            let table = document["ssh"].as_table_like_mut().context("ssh must be a table")?;
            table.insert("keys", toml_edit::value(self.ssh_keys.iter().collect::<toml_edit::Array>()));
        }
        let values = [
            ("hostname", &self.hostname),
            ("role", &self.role),
            ("timezone", &self.timezone),
            ("cluster_secret", &self.secret),
        ];
        for (name, value) in values {
            if let Some(value) = value {
                document[name] = toml_edit::value(value);
            }
        }
        let new_text = document.to_string();
        ensure!(new_text.len() as u64 <= MAX_SETTINGS_SIZE, "it is too long");
        Ok(new_text)
    }
}

/// Adds an empty `[ssh]`, in place of the template's example if possible. The library would add the table before
/// all comments, and a setting that the user enables there later would belong to this table.
fn add_ssh_table(text: &str) -> Result<DocumentMut> {
    let in_place = text.split_once("\n#[ssh]\n#keys = ").and_then(|(start, rest)| {
        let document: DocumentMut = format!("{start}\n[ssh]\n{}", rest.split_once('\n')?.1).parse().ok()?;
        document.get("ssh")?.as_table()?.is_empty().then_some(document)
    });
    Ok(in_place.map_or_else(|| format!("{text}\n[ssh]\n").parse(), Ok)?)
}

fn read_settings_text(boot: &BootPartition<'_>) -> Result<String> {
    let mut text = String::new();
    let file = boot.root_directory().open_file(SETTINGS_FILE);
    file.with_context(|| format!("the image has no {SETTINGS_FILE}"))?
        .take(MAX_SETTINGS_SIZE)
        .read_to_string(&mut text)?;
    Ok(text)
}

/// Returns the valid settings of a card's `bramble.toml`, completed from the defaults of its image.
pub(crate) fn read_effective_settings(card: &File) -> Result<CardNodeSettings> {
    let parse = |text: &str| card_settings::parse_settings(text, &|_| true).settings;
    let text = read_settings_text(&BootPartition::open(card)?)?;
    Ok(parse(&text).with_defaults(parse(&read_default_settings_text(card).unwrap_or_default())))
}

/// Returns the time zone to write to a card. The computer's zone only applies if the image sets no zone.
pub(crate) fn select_time_zone(
    card: &File,
    requested_zone: Option<&str>,
    host_zone: Option<&str>,
) -> Option<String> {
    let lacks_zone = || read_effective_settings(card).is_ok_and(|settings| settings.timezone.is_none());
    let zone = requested_zone.or_else(|| host_zone.filter(|zone| !zone.ends_with("UTC") && lacks_zone()))?;
    // A computer can use an obsolete name such as US/Pacific, which the card would refuse at each boot.
    let path = Path::new(TIME_ZONE_DIRECTORY).join(zone);
    if open_root_file_system(card).is_some_and(|root| root.files().any(|node| node.fullpath == path)) {
        return Some(zone.to_owned());
    }
    eprintln!(
        "warning: the image lacks the time zone {zone}: set another `timezone` in the card's {SETTINGS_FILE}"
    );
    None
}

fn open_root_file_system(card: &File) -> Option<FilesystemReader<'_>> {
    let offset = read_partition_table(card).ok()?.root_a.start;
    FilesystemReader::from_reader_with_offset(BufReader::new(card), offset).ok()
}

fn read_default_settings_text(card: &File) -> Option<String> {
    let root = open_root_file_system(card)?;
    let node = root.files().find(|node| node.fullpath == Path::new(DEFAULT_SETTINGS_FILE))?;
    let InnerNode::File(file) = &node.inner else { return None };
    std::io::read_to_string(root.file(file).reader()).ok()
}

/// Reads the cluster secret of a batch of cards. If the file does not exist, creates it with a new secret.
pub(crate) fn read_or_create_secret(file: &Path) -> Result<String> {
    let name = || file.display().to_string();
    let text = match text_file::read_text(file) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            let mut bytes = [0_u8; 20];
            ring::rand::SystemRandom::new()
                .fill(&mut bytes)
                .ok()
                .context("the system has no random bytes")?;
            let secret = hex::encode(bytes);
            let mut secret_file =
                OpenOptions::new().write(true).create_new(true).mode(0o600).open(file).with_context(name)?;
            secret_file.write_all(format!("{secret}\n").as_bytes()).with_context(name)?;
            secret_file.sync_all().with_context(name)?;
            return Ok(secret);
        }
        result => result.with_context(name)?,
    };
    let secret = text.trim();
    let is_plain = secret.bytes().all(|byte| byte.is_ascii_graphic());
    ensure!(
        is_plain && (MIN_CLUSTER_SECRET_LENGTH..=128).contains(&secret.len()),
        "{} has no valid secret: it must be one word of {MIN_CLUSTER_SECRET_LENGTH} to 128 characters",
        name()
    );
    Ok(secret.to_owned())
}

/// Accepts a name that is valid for a node.
pub(crate) fn parse_hostname(text: &str) -> Result<String, HostnameError> {
    card_settings::validate_hostname(text).map(|()| text.to_owned())
}

/// Accepts a name of the time zone database, and corrects its case.
pub(crate) fn parse_time_zone(text: &str) -> Result<String, jiff::Error> {
    jiff::tz::TimeZone::get(text).map(|zone| zone.iana_name().unwrap_or(text).to_owned())
}

/// Accepts `master`, or `worker` with the address of any node.
pub(crate) fn parse_role(text: &str) -> Result<String, NodeRoleError> {
    text.parse().map(|role: NodeRole| role.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flash::tests::SSH_KEY;

    #[test]
    fn settings_are_changed_without_losing_comments() {
        let text = "# Edit me.\n# hostname = \"node1\"\n\n[wifi]\nssid = \"x\" # mine\n";
        let settings = CardSettings {
            hostname: Some("node2".to_owned()),
            role: Some("master".to_owned()),
            ..CardSettings::default()
        };
        let new_text = settings.apply_to_text(text).unwrap();
        assert!(
            new_text.starts_with("# Edit me.\n# hostname") || new_text.starts_with("hostname"),
            "{new_text}"
        );
        let table: toml::Table = new_text.parse().unwrap();
        assert_eq!(table["hostname"].as_str(), Some("node2"));
        assert_eq!(table["role"].as_str(), Some("master"));
        assert_eq!(table["wifi"]["ssid"].as_str(), Some("x"));
        assert!(new_text.contains("# Edit me.") && new_text.contains("# mine"), "{new_text}");
        // An existing value is replaced.
        let second_text = CardSettings { hostname: Some("node3".to_owned()), ..CardSettings::default() }
            .apply_to_text(&new_text)
            .unwrap();
        assert_eq!(second_text.matches("node3").count(), 1);
        assert!(!second_text.contains("node2"));
    }

    #[test]
    fn ssh_table_captures_no_other_setting() {
        let template = include_str!("../../layers/bramble/recipes/agent/files/bramble.toml");
        let settings = CardSettings { ssh_keys: vec![SSH_KEY.to_owned()], ..CardSettings::default() };
        for text in
            [template, "#[ssh]\n#keys = []\n#console = true", "\n#[ssh]\n#keys = []\nconsole = true\n"]
        {
            let new_text = settings.apply_to_text(&settings.apply_to_text(text).unwrap()).unwrap();
            let parsed = card_settings::parse_settings(&new_text.replace("#console", "console"), &|_| true);
            assert_eq!(parsed.problems, [], "{new_text}");
            assert_eq!(
                (parsed.settings.ssh_keys, parsed.settings.console),
                (vec![SSH_KEY.to_owned()], Some(true))
            );
        }
        assert!(!settings.apply_to_text(template).unwrap().contains("#[ssh]"));
    }

    /// Returns a card whose root file system has these default settings and the time zone Asia/Tokyo.
    fn create_card(directory: &Path, defaults: &'static str) -> File {
        let image = crate::disk::test_card::write_test_image(directory);
        let mut card = File::options().read(true).write(true).open(image).unwrap();
        assert_eq!(read_effective_settings(&card).unwrap().console, None);
        let (mut root, header) = (backhand::FilesystemWriter::default(), backhand::NodeHeader::default());
        let compressor = backhand::FilesystemCompressor::new(backhand::compression::Compressor::Zstd, None);
        root.set_compressor(compressor.unwrap());
        root.push_dir_all("usr/share/bramble", header).unwrap();
        root.push_file(defaults.as_bytes(), DEFAULT_SETTINGS_FILE, header).unwrap();
        root.push_dir_all("usr/share/zoneinfo/Asia", header).unwrap();
        root.push_file(&b"TZif"[..], "/usr/share/zoneinfo/Asia/Tokyo", header).unwrap();
        let offset = read_partition_table(&card).unwrap().root_a.start;
        root.write_with_offset(&mut card, offset).unwrap();
        card
    }

    #[test]
    fn time_zone_comes_from_the_flag_then_the_image_then_the_computer() {
        let (tokyo, oslo_setting) = (Some("Asia/Tokyo"), "timezone = \"Europe/Oslo\"\n");
        for (requested_zone, defaults, host_zone, expected) in [
            (tokyo, oslo_setting, Some("Europe/Rome"), tokyo),
            (None, oslo_setting, tokyo, Some("Europe/Oslo")),
            (None, "\n", tokyo, tokyo),
            (None, "\n", Some("US/Pacific"), None),
            (None, "\n", None, None),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let card = create_card(directory.path(), defaults);
            let timezone = select_time_zone(&card, requested_zone, host_zone);
            CardSettings { timezone, ..CardSettings::default() }.write_to_card(&card).unwrap();
            assert_eq!(read_effective_settings(&card).unwrap().timezone.as_deref(), expected);
        }
        assert!(parse_time_zone("Moon").is_err());
    }

    #[test]
    fn time_zone_replaces_the_example_of_the_template() {
        let template = include_str!("../../layers/bramble/recipes/agent/files/bramble.toml");
        let settings = CardSettings { timezone: Some("Asia/Tokyo".to_owned()), ..CardSettings::default() };
        assert_eq!(settings.apply_to_text(template).unwrap().matches("timezone = ").count(), 1);
    }

    #[test]
    fn defaults_of_the_image_count_as_settings() {
        let directory = tempfile::tempdir().unwrap();
        let card = create_card(directory.path(), "console = false\n");
        assert_eq!(read_effective_settings(&card).unwrap().console, Some(false));
    }

    #[test]
    fn cards_of_a_batch_share_the_secret() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("batch.secret");
        let secret = read_or_create_secret(&file).unwrap();
        assert!(secret.len() >= MIN_CLUSTER_SECRET_LENGTH);
        assert_eq!(read_or_create_secret(&file).unwrap(), secret, "the second card of the batch");
        let mode = std::os::unix::fs::MetadataExt::mode(&std::fs::metadata(&file).unwrap());
        assert_eq!(mode & 0o777, 0o600);
        let text = CardSettings { secret: Some(secret.clone()), ..CardSettings::default() }
            .apply_to_text("[wifi]\n")
            .unwrap();
        assert_eq!(text.parse::<toml::Table>().unwrap()["cluster_secret"].as_str(), Some(secret.as_str()));
        std::fs::write(&file, "short\n").unwrap();
        assert!(read_or_create_secret(&file).unwrap_err().to_string().contains("26 to 128"));
    }

    #[test]
    fn hostnames_and_roles_are_validated() {
        assert!(parse_hostname("node2").is_ok());
        for hostname in ["", "-a", "a-", "Node", "a.b", "a b", "localhost", "kubernetes", &"x".repeat(64)] {
            assert!(parse_hostname(hostname).is_err(), "{hostname}");
        }
        assert_eq!(parse_role("worker  192.168.1.102").as_deref(), Ok("worker 192.168.1.102"));
        assert!(parse_role("master").is_ok());
        for role in ["", "worker", "worker node1", "boss", "master 1.2.3.4", "worker 0.0.0.0"] {
            assert!(parse_role(role).is_err(), "{role}");
        }
    }
}
