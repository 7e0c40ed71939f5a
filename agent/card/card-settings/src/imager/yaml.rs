//! Reads a YAML file into a tree whose scalars stay text.
//!
//! A reader that infers types would change the password `00123456` and the country `NO`.

use serde_saphyr::granit_parser::{Event, Parser, StrInput};

const MAX_DEPTH: usize = 32;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum YamlNode {
    #[default]
    Null,
    Text(String),
    List(Vec<YamlNode>),
    Mapping(YamlMapping),
}

/// A mapping in the order of the file. Readers remove the keys that they use, and report the others.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct YamlMapping(pub Vec<(String, YamlNode)>);

/// Why a file cannot be read. It does not quote the file, which may contain passwords.
#[derive(Debug, thiserror::Error)]
#[error("line {line}: {problem}")]
pub struct InvalidYaml {
    line: usize,
    problem: String,
}

impl YamlNode {
    pub fn as_text(&self) -> Option<&str> {
        if let Self::Text(text) = self { Some(text) } else { None }
    }

    /// Accepts the spellings of YAML 1.1, which cloud-init and netplan use.
    pub fn as_bool(&self) -> Option<bool> {
        match self.as_text()?.to_ascii_lowercase().as_str() {
            "true" | "yes" | "on" | "y" => Some(true),
            "false" | "no" | "off" | "n" => Some(false),
            _ => None,
        }
    }

    /// A single value counts as a list.
    pub fn into_list(self) -> Vec<Self> {
        match self {
            Self::Null => Vec::new(),
            Self::List(items) => items,
            other => vec![other],
        }
    }

    /// Null counts as an empty mapping.
    pub fn into_mapping(self) -> Option<YamlMapping> {
        match self {
            Self::Null => Some(YamlMapping::default()),
            Self::Mapping(mapping) => Some(mapping),
            _ => None,
        }
    }

    /// Returns the scalars at any depth, without the keys of mappings.
    pub fn all_texts(&self) -> Vec<&str> {
        match self {
            Self::Null => Vec::new(),
            Self::Text(text) => vec![text],
            Self::List(items) => items.iter().flat_map(Self::all_texts).collect(),
            Self::Mapping(mapping) => mapping.0.iter().flat_map(|(_, value)| value.all_texts()).collect(),
        }
    }
}

impl YamlMapping {
    pub fn get(&self, key: &str) -> Option<&YamlNode> {
        self.0.iter().find(|(name, _)| name == key).map(|(_, value)| value)
    }

    /// Removes a key and returns its value, which is null if the key is missing.
    pub fn take(&mut self, key: &str) -> YamlNode {
        let index = self.0.iter().position(|(name, _)| name == key);
        index.map(|index| self.0.remove(index).1).unwrap_or_default()
    }

    /// Removes a key if `read` accepts its value. Otherwise the key stays, so that it is reported.
    pub fn take_if<T>(&mut self, key: &str, read: impl FnOnce(&YamlNode) -> Option<T>) -> Option<T> {
        let value = read(self.get(key)?)?;
        self.take(key);
        Some(value)
    }

    pub fn take_text(&mut self, key: &str) -> Option<String> {
        self.take_if(key, |value| value.as_text().map(str::to_owned))
    }

    /// Takes a list of scalars, or a single one.
    pub fn take_texts(&mut self, key: &str) -> Vec<String> {
        let to_texts = |value: &YamlNode| -> Option<Vec<String>> {
            value.clone().into_list().iter().map(|item| item.as_text().map(str::to_owned)).collect()
        };
        self.take_if(key, to_texts).unwrap_or_default()
    }

    pub fn take_bool(&mut self, key: &str) -> Option<bool> {
        self.take_if(key, YamlNode::as_bool)
    }

    pub fn take_mapping(&mut self, key: &str) -> Self {
        self.take_if(key, |value| value.clone().into_mapping()).unwrap_or_default()
    }

    /// Removes a key whose value describes what a node does anyway.
    pub fn accept_bool(&mut self, key: &str, expected: bool) {
        self.take_if(key, |value| value.as_bool().filter(|value| *value == expected));
    }

    /// Returns the keys that no reader has taken, each with `prefix` in front.
    pub fn remaining_keys(&self, prefix: &str) -> Vec<String> {
        self.0.iter().map(|(key, _)| format!("{prefix}{}", key.escape_debug())).collect()
    }
}

/// Parses a file with one mapping. An empty file has an empty one.
pub fn parse_mapping(text: &str) -> Result<YamlMapping, InvalidYaml> {
    let mut reader = YamlReader { parser: Parser::new_from_str(text), line: 1 };
    let mut document = None;
    while let Some(event) = reader.next_event()? {
        if event.is_node() && document.replace(reader.read_node(&event, 0)?).is_some() {
            return Err(reader.error("there is more than one document"));
        }
    }
    document
        .unwrap_or_default()
        .into_mapping()
        .ok_or_else(|| reader.error("expected lines such as `key: value`"))
}

struct YamlReader<'a> {
    parser: Parser<'a, StrInput<'a>>,
    line: usize,
}

impl<'a> YamlReader<'a> {
    fn error(&self, problem: &str) -> InvalidYaml {
        InvalidYaml { line: self.line, problem: problem.to_owned() }
    }

    fn next_event(&mut self) -> Result<Option<Event<'a>>, InvalidYaml> {
        let event = self.parser.next_event().transpose();
        let event =
            event.map_err(|error| InvalidYaml { line: error.marker().line(), problem: error.info() })?;
        Ok(event.map(|(event, span)| {
            self.line = span.start.line();
            event
        }))
    }

    /// Reads the next node of a list or mapping. Returns `None` at its end.
    fn read_child(&mut self, depth: usize) -> Result<Option<YamlNode>, InvalidYaml> {
        while let Some(event) = self.next_event()? {
            if event.is_node() {
                return self.read_node(&event, depth + 1).map(Some);
            }
            if matches!(event, Event::SequenceEnd { .. } | Event::MappingEnd { .. }) {
                break;
            }
        }
        Ok(None)
    }

    fn read_node(&mut self, event: &Event<'a>, depth: usize) -> Result<YamlNode, InvalidYaml> {
        if depth > MAX_DEPTH {
            return Err(self.error("the values are nested too deeply"));
        }
        match event {
            Event::Scalar { value, style, .. } => {
                let text: &str = value;
                let is_null = style.is_plain() && ["", "~", "null", "Null", "NULL"].contains(&text);
                Ok(if is_null { YamlNode::Null } else { YamlNode::Text(text.to_owned()) })
            }
            Event::SequenceStart { .. } => {
                let mut items = Vec::new();
                while let Some(item) = self.read_child(depth)? {
                    items.push(item);
                }
                Ok(YamlNode::List(items))
            }
            Event::MappingStart { .. } => {
                let mut mapping = YamlMapping::default();
                while let Some(key) = self.read_child(depth)? {
                    let YamlNode::Text(key) = key else { return Err(self.error("a key must be a text")) };
                    if key == "<<" || mapping.get(&key).is_some() {
                        return Err(self.error("a key is repeated or merged"));
                    }
                    mapping.0.push((key, self.read_child(depth)?.unwrap_or_default()));
                }
                Ok(YamlNode::Mapping(mapping))
            }
            _ => Err(self.error("aliases are not supported")),
        }
    }
}
