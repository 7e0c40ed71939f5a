//! Reads the objects of the files. A repository also has YAML for other programs, which is not a mistake.

use std::collections::HashMap;
use std::path::Path;

use agent_socket::{FindingStatus, ManifestText};
use manifests::{CHART_FILE, resembles_manifest};

use super::hidden_values::Variables;
use super::kustomizations::Kustomizations;
use crate::findings::{FindingList, InputObject};

pub(crate) fn read_objects(
    files: &[ManifestText],
    kustomizations: &Kustomizations,
    variables: &mut Variables,
    findings: &mut FindingList,
) -> Vec<InputObject> {
    let paths = files.iter().map(|file| Path::new(&file.name));
    let chart_directories: Vec<&Path> =
        paths.filter(|path| path.ends_with(CHART_FILE)).filter_map(Path::parent).collect();
    let mut objects = Vec::new();
    for ManifestText { name: file, text } in files {
        let path = Path::new(file);
        if path.ends_with(CHART_FILE) {
            let (message, remedy) = (
                "is a chart, whose templates are not checked",
                "pass the output of `helm template DIRECTORY`",
            );
            findings.add_for_file(FindingStatus::Unknown, file, message, remedy);
            continue;
        }
        let is_template = chart_directories.iter().any(|chart| path.starts_with(chart.join("templates")));
        if is_template || kustomizations.owns_file(file) {
            continue;
        }
        let text = variables.replace_with_placeholders(text);
        let results = manifests::parse_documents(&text);
        if !results.is_empty() && results.iter().all(Result::is_err) && !resembles_manifest(&text) {
            let remedy =
                "nothing has to change if the file is meant for another program, such as Helm or Ansible";
            findings.add_for_file(FindingStatus::Unknown, file, "has no Kubernetes objects", remedy);
            continue;
        }
        for result in results {
            match result {
                Ok(mut object) => {
                    kustomizations.transform_object(file, &mut object);
                    let input = InputObject { file: file.clone(), object };
                    for warning in &input.object.unquoted_strings {
                        findings.add(FindingStatus::Warning, &input, warning.to_string(), "");
                    }
                    objects.push(input);
                }
                Err(error) => findings.add_invalid_document(file, &error),
            }
        }
    }
    objects
}

/// Equal definitions are harmless. Many repositories repeat a Namespace in each of its files.
pub(crate) fn report_repeated_definitions(objects: &[InputObject], findings: &mut FindingList) {
    let mut definitions = HashMap::new();
    for input in objects {
        let id = &input.object.id;
        let first =
            *definitions.entry((id.group(), &id.kind, id.namespace_or_default(), &id.name)).or_insert(input);
        if first.object.content != input.object.content {
            let message =
                format!("is defined twice with different content, in {} and in {}", first.file, input.file);
            let remedy = "keep one definition. If the files are for different clusters or namespaces, check them separately";
            findings.add(FindingStatus::Warning, input, message, remedy);
        }
    }
}
