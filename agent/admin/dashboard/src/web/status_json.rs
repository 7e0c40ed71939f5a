//! Writes `/api/status`. A derived `Serialize` would publish each new field of a row or of a machine's report, so a
//! string stays empty until its field is listed here.

use std::io::{self, Write};

use serde::Serialize;
use serde_json::ser::{CharEscape, CompactFormatter, Formatter, Serializer};

/// Each line has the path of an object, and its fields with strings. Before you add a field that can have text from
/// containers or objects, let `TextRedactor` remove the text.
const REVIEWED_FIELDS: &str = "
headline: leader
headline.away: since reason
sites.items: kind namespace name address url state
problems.items: id severity headline since reportingNodes explanation nextStep detail
problems.items.objects: kind namespace name page
history.items: kind time summary
machines: name board bootSlot unjudgedReasons uncleanBootId
machines.diskWrites: disk
machines.storage.faultyDisks: device kind
machines.faults: name impact message remedy
machines.objectFaults: kind namespace name reason explanation nextStep detail updateImpact severity
nodes.items: name status roles addresses kubeletVersion architecture creationTimestamp updateAvailable
nodes.items.capacity: cpu memory
nodes.items.problem: explanation nextStep detail
workloads.items: kind namespace name
workloads.items.job: state
pods.items: namespace name ready status phase nodeName podIP creationTimestamp
pods.items.problem: explanation nextStep detail
claims.items: namespace name phase volumeName nodeName
claims.items.copy: nodeName problem
deletedVolumes.items: namespace name nodeName
devices.items: name nodeName
services.items: namespace name type clusterIP externalIPs ports creationTimestamp
raft: leader voters learners thisNode thisRole diskError
events.items: lastTimestamp type reason namespace object message
remedy: text
remedy.action: type argv node kind namespace name path task
remedy.action.argv: prefix input
";
/// The fields that contain a `Remedy`. The paths of its fields begin with `remedy` in all objects.
const REMEDY_FIELDS: [&str; 2] = ["remedy", "remedySteps"];

pub(crate) fn to_reviewed_json(status: &impl Serialize) -> serde_json::Result<Vec<u8>> {
    let mut json = Vec::new();
    status.serialize(&mut Serializer::with_formatter(&mut json, ReviewedFieldFormatter::default()))?;
    Ok(json)
}

#[derive(Default)]
struct ReviewedFieldFormatter {
    /// The keys that lead to the current value. Arrays add none.
    keys: Vec<String>,
    is_in_key: bool,
    writes_text: bool,
}

impl ReviewedFieldFormatter {
    fn is_in_reviewed_field(&self) -> bool {
        let Some((key, parents)) = self.keys.split_last() else { return false };
        let path = match parents.iter().position(|parent| REMEDY_FIELDS.contains(&parent.as_str())) {
            Some(index) => {
                parents[index + 1..].iter().fold("remedy".to_owned(), |path, key| path + "." + key)
            }
            None => parents.join("."),
        };
        let prefix = format!("\n{path}: ");
        let fields = REVIEWED_FIELDS.split_once(&prefix).and_then(|(_, rest)| rest.lines().next());
        fields.is_some_and(|fields| fields.split(' ').any(|field| field == key))
    }
}

impl Formatter for ReviewedFieldFormatter {
    fn begin_object_key<W: ?Sized + Write>(&mut self, writer: &mut W, first: bool) -> io::Result<()> {
        self.keys.push(String::new());
        self.is_in_key = true;
        CompactFormatter.begin_object_key(writer, first)
    }

    fn end_object_key<W: ?Sized + Write>(&mut self, _: &mut W) -> io::Result<()> {
        self.is_in_key = false;
        Ok(())
    }

    fn end_object_value<W: ?Sized + Write>(&mut self, _: &mut W) -> io::Result<()> {
        self.keys.pop();
        Ok(())
    }

    fn begin_string<W: ?Sized + Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.writes_text = self.is_in_key || self.is_in_reviewed_field();
        // Tests then name the field, instead of passing with an empty string.
        debug_assert!(self.writes_text || cfg!(test), "add {} to REVIEWED_FIELDS", self.keys.join("."));
        CompactFormatter.begin_string(writer)
    }

    fn write_string_fragment<W: ?Sized + Write>(&mut self, writer: &mut W, text: &str) -> io::Result<()> {
        if let (true, Some(key)) = (self.is_in_key, self.keys.last_mut()) {
            key.push_str(text);
        }
        if self.writes_text { writer.write_all(text.as_bytes()) } else { Ok(()) }
    }

    fn write_char_escape<W: ?Sized + Write>(&mut self, writer: &mut W, escape: CharEscape) -> io::Result<()> {
        if self.writes_text { CompactFormatter.write_char_escape(writer, escape) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn strings_of_new_fields_are_empty() {
        let status = |text: &str| {
            let pod = json!({"name": "a\"b", "output": text, "restartCount": 2, "last": {"name": [text]}});
            json!({"pods": {"items": [pod, {"name": "c"}]}, "name": text})
        };
        let json = to_reviewed_json(&status("password=\"x\"")).unwrap();
        assert_eq!(serde_json::from_slice::<Value>(&json).unwrap(), status(""));
    }
}
