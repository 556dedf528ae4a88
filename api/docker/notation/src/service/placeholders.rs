//! Expands placeholders such as `{{.Task.Slot}}` in a task's environment, host name and mounts.

use crate::Invalid;
use berth_model::container::definition::{ContainerDefinition, MountDefinition};
use berth_model::service::{NewTask, ServiceSpec};
use berth_model::{ContainerId, ServiceId};
use serde_json::Value;
use std::collections::BTreeMap;

/// The values of the placeholders for one task.
#[derive(Clone, Copy)]
pub struct TaskNames<'a> {
    pub service: ServiceId,
    pub service_name: &'a str,
    pub task: NewTask,
}

/// Expands the placeholders of a template. Returns whether the result holds for this task only.
pub fn expand_definition(
    definition: &mut ContainerDefinition,
    names: TaskNames<'_>,
) -> Result<bool, Invalid> {
    let mut texts = Texts::default();
    texts.strict.extend(
        definition.process.environment.iter_mut().chain([&mut definition.network.hostname]),
    );
    for mount in &mut definition.storage.mounts {
        match mount {
            MountDefinition::Volume { path, volume, .. } => {
                texts.strict.extend(&mut volume.name);
                texts.lenient.extend(
                    volume.labels.values_mut().chain(volume.options.values_mut()).chain([path]),
                );
            }
            MountDefinition::Files { path, source, .. } => {
                texts.strict.push(source);
                texts.lenient.push(path);
            }
            MountDefinition::Tmpfs(mount) => texts.lenient.push(&mut mount.path),
        }
    }
    texts.expand(names)
}

/// As [`expand_definition`], for the text that `docker inspect` shows.
pub fn expand(request: &mut Value, names: TaskNames<'_>) -> Result<bool, Invalid> {
    Texts::of(request).expand(names)
}

/// Refuses the unsupported placeholders of a new template, and puts in the service's labels.
pub(super) fn prepare(
    request: &mut Value,
    labels: &BTreeMap<String, String>,
) -> Result<(), Invalid> {
    let task = NewTask { id: ContainerId::from_bytes([0; 32]), slot: 0, attempt: 0 };
    let any = TaskNames { service: ServiceId::from_bytes([0; 32]), service_name: "", task };
    let Texts { strict, lenient } = Texts::of(request);
    let mut room = ServiceSpec::TEXT_MAX;
    for text in strict.into_iter().chain(lenient) {
        *text = substitute(text, |name| match label_in(name) {
            Some(label) => {
                Ok(labels.get(label).map_or("", String::as_str).replace('{', r#"{{"{"}}"#))
            }
            None => value_of(name, any).map(|_| format!("{{{{{name}}}}}")),
        })?;
        room = room.checked_sub(text.len()).ok_or_else(too_long)?;
    }
    Ok(())
}

/// The texts that may contain placeholders.
#[derive(Default)]
struct Texts<'a> {
    strict: Vec<&'a mut String>,
    /// Stored templates may have unsupported placeholders here, which stay literal.
    lenient: Vec<&'a mut String>,
}

impl<'a> Texts<'a> {
    fn of(request: &'a mut Value) -> Self {
        let mut texts = Self::default();
        texts.collect(request, &mut Vec::new());
        texts
    }

    fn collect(&mut self, value: &'a mut Value, path: &mut Vec<&'a str>) {
        match value {
            Value::String(text) => match path[..] {
                ["Hostname" | "Env"] | ["HostConfig", "Mounts", "Source"] => self.strict.push(text),
                ["HostConfig", "Mounts", "Target"]
                | ["HostConfig", "Mounts", "VolumeOptions", "Labels", _]
                | ["HostConfig", "Mounts", "VolumeOptions", "DriverConfig", "Options", _] => {
                    self.lenient.push(text)
                }
                _ => {}
            },
            Value::Array(items) => items.iter_mut().for_each(|item| self.collect(item, path)),
            Value::Object(members) => {
                for (key, member) in members {
                    path.push(key);
                    self.collect(member, path);
                    path.pop();
                }
            }
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }

    fn expand(self, names: TaskNames<'_>) -> Result<bool, Invalid> {
        let mut is_specific = false;
        let mut value = |name: &str| {
            is_specific |= name.trim().starts_with(".Task.");
            value_of(name, names)
        };
        for text in self.strict {
            *text = substitute(text, &mut value)?;
        }
        for text in self.lenient {
            if let Ok(expanded) = substitute(text, &mut value) {
                *text = expanded;
            }
        }
        Ok(is_specific)
    }
}

/// Replaces each `{{NAME}}` with its value.
fn substitute(
    mut text: &str,
    mut value: impl FnMut(&str) -> Result<String, Invalid>,
) -> Result<String, Invalid> {
    let mut expanded = String::new();
    while let Some((before, rest)) = text.split_once("{{")
        && let Some((name, after)) = rest.split_once("}}")
    {
        expanded.push_str(before);
        expanded.push_str(&value(name)?);
        if expanded.len() > ServiceSpec::TEXT_MAX {
            return Err(too_long());
        }
        text = after;
    }
    Ok(expanded + text)
}

fn value_of(
    name: &str,
    TaskNames { service, service_name, task }: TaskNames<'_>,
) -> Result<String, Invalid> {
    Ok(match name.trim() {
        ".Service.ID" => service.to_string(),
        ".Service.Name" => service_name.to_owned(),
        ".Task.ID" => task.id.to_string(),
        ".Task.Name" => task.name(service_name),
        ".Task.Slot" => task.slot.to_string(),
        other => quoted(other).ok_or_else(|| unsupported(other))?.to_owned(),
    })
}

/// Reads `index .Service.Labels "NAME"`.
fn label_in(name: &str) -> Option<&str> {
    quoted(name.trim().strip_prefix("index ")?.trim().strip_prefix(".Service.Labels ")?.trim())
}

fn quoted(text: &str) -> Option<&str> {
    text.strip_prefix('"')?.strip_suffix('"').filter(|it| !it.contains(['"', '\\']))
}

fn too_long() -> Invalid {
    Invalid::bad(format!(
        "a service's expanded spec must be at most {} bytes",
        ServiceSpec::TEXT_MAX
    ))
}

fn unsupported(name: &str) -> Invalid {
    let reason = match name.starts_with(".Node.") {
        true => ", because a task's host is chosen later and changes with a migration",
        false => "",
    };
    let name: String = name.chars().take(80).collect();
    Invalid::bad(format!(
        "the placeholder {name:?} is not supported{reason}; use .Service.ID, .Service.Name, .Task.ID, \
         .Task.Name, .Task.Slot or index .Service.Labels \"NAME\", or \
         write {{{{\"{{{{\"}}}} for literal braces"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::container::request::CreateRequest;
    use serde_json::json;

    fn check(mut request: Value) -> Result<(Value, bool), String> {
        let task = NewTask { id: ContainerId::from_bytes([0xab; 32]), slot: 3, attempt: 0 };
        let names =
            TaskNames { service: ServiceId::from_bytes([1; 32]), service_name: "web", task };
        let decode = |body: &Value| CreateRequest::read(body.clone()).unwrap().decode().unwrap().0;
        let mut definition = decode(&request);
        let is_specific = expand(&mut request, names);
        assert_eq!(expand_definition(&mut definition, names), is_specific);
        let is_specific = is_specific.map_err(|error| error.to_string())?;
        assert_eq!(definition, decode(&request));
        Ok((request, is_specific))
    }

    #[test]
    fn placeholders_expand_only_in_environment_host_name_and_mounts() {
        let request = |[env, host, source]: [&str; 3]| {
            let options =
                json!({"Labels": {"a": source}, "DriverConfig": {"Options": {"b": source}}});
            let mounts = json!([
                {"Type": "volume", "Source": source, "Target": format!("/{source}"), "VolumeOptions": options},
                {"Type": "tmpfs", "Target": format!("/tmp/{source}")},
                {"Type": "tmpfs", "Target": "/{{.Node.ID}}"},
            ]);
            json!({"Env": [env], "Hostname": host, "Cmd": ["{{x}}"], "HostConfig": {"Mounts": mounts}})
        };
        let given =
            request(["N={{ .Task.Name }}", "{{.Service.Name}}-{{.Task.Slot}}", "d{{.Task.Slot}}"]);
        assert_eq!(check(given), Ok((request(["N=web.3.abababababab", "web-3", "d3"]), true)));
        let given = request([r#"A={{"{{"}}x}} {{"#, "{{.Service.Name}}", "d"]);
        assert_eq!(check(given), Ok((request(["A={{x}} {{", "web", "d"]), false)));
    }

    #[test]
    fn placeholders_of_the_node_are_refused_with_the_reason() {
        let error = check(json!({"Hostname": "{{.Node.Hostname}}"})).unwrap_err();
        assert!(error.contains("changes with a migration"), "{error}");
    }

    #[test]
    fn label_placeholder_becomes_the_literal_value_of_the_label() {
        let labels = [("a".to_owned(), "{{.Task.ID}}".to_owned())].into();
        let text =
            r#"A={{index .Service.Labels "a"}}{{ index .Service.Labels "b" }}{{ .Task.Slot }}"#;
        let mut request = json!({"Env": [text]});
        prepare(&mut request, &labels).unwrap();
        assert_eq!(check(request), Ok((json!({"Env": ["A={{.Task.ID}}3"]}), true)));
        let mut request = json!({"HostConfig": {"Mounts": [{"Target": "/{{.Node.ID}}"}]}});
        assert!(prepare(&mut request, &labels).is_err());
    }
}
