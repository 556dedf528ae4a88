//! Expands placeholders such as `{{.Task.Slot}}` in a task's environment, host name and volume names.

use crate::Invalid;
use berth_model::ServiceId;
use berth_model::container::definition::{ContainerDefinition, MountDefinition};
use berth_model::service::NewTask;
use serde_json::Value;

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
    let sources = definition.storage.mounts.iter_mut().filter_map(|mount| match mount {
        MountDefinition::Volume { volume, .. } => volume.name.as_mut(),
        MountDefinition::Files { source, .. } => Some(source),
        MountDefinition::Tmpfs(_) => None,
    });
    let others =
        definition.process.environment.iter_mut().chain([&mut definition.network.hostname]);
    let mut is_specific = false;
    for text in others.chain(sources) {
        *text = expand_text(text, names, &mut is_specific)?;
    }
    Ok(is_specific)
}

/// As [`expand_definition`], for the text that `docker inspect` shows.
pub fn expand(request: &mut Value, names: TaskNames<'_>) -> Result<bool, Invalid> {
    let mut texts = Vec::new();
    for (key, value) in request.as_object_mut().into_iter().flatten() {
        match key.as_str() {
            "Hostname" => texts.push(value),
            "Env" => texts.extend(value.as_array_mut().into_iter().flatten()),
            "HostConfig" => {
                let mounts = value.get_mut("Mounts").and_then(Value::as_array_mut);
                texts.extend(mounts.into_iter().flatten().filter_map(|it| it.get_mut("Source")));
            }
            _ => {}
        }
    }
    let mut is_specific = false;
    for text in texts {
        if let Value::String(text) = text {
            *text = expand_text(text, names, &mut is_specific)?;
        }
    }
    Ok(is_specific)
}

fn expand_text(
    mut text: &str,
    TaskNames { service, service_name, task }: TaskNames<'_>,
    is_specific: &mut bool,
) -> Result<String, Invalid> {
    let mut expanded = String::new();
    while let Some((before, rest)) = text.split_once("{{")
        && let Some((name, after)) = rest.split_once("}}")
    {
        let name = name.trim();
        *is_specific |= name.starts_with(".Task.");
        let literal = name.strip_prefix('"').and_then(|it| it.strip_suffix('"'));
        expanded.push_str(before);
        expanded.push_str(&match (name, literal) {
            (".Service.ID", _) => service.to_string(),
            (".Service.Name", _) => service_name.to_owned(),
            (".Task.ID", _) => task.id.to_string(),
            (".Task.Name", _) => task.name(service_name),
            (".Task.Slot", _) => task.slot.to_string(),
            (_, Some(literal)) if !literal.contains(['"', '\\']) => literal.to_owned(),
            _ => return Err(unsupported(name)),
        });
        text = after;
    }
    Ok(expanded + text)
}

fn unsupported(name: &str) -> Invalid {
    let reason = match name.starts_with(".Node.") {
        true => ", because a task's host is chosen later and changes with a migration",
        false => "",
    };
    let name: String = name.chars().take(80).collect();
    Invalid::bad(format!(
        "the placeholder {name:?} is not supported{reason}; use .Service.ID, .Service.Name, .Task.ID, \
         .Task.Name or .Task.Slot, or write {{{{\"{{{{\"}}}} for literal braces"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::container::request::CreateRequest;
    use berth_model::ContainerId;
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
    fn placeholders_expand_only_in_environment_host_name_and_volume_names() {
        let request = |[env, host, source]: [&str; 3]| {
            let mounts = json!([{"Type": "volume", "Source": source, "Target": "/data"}]);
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
}
