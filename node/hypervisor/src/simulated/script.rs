//! Parses the script of a simulated container VM from its command.

use berth_model::ContainerSpec;
use std::time::Duration;

/// One step of a script.
#[derive(Clone, Debug, PartialEq)]
pub enum ScriptStep {
    Print(String),
    Warn(String),
    Sleep(Duration),
    Cat,
    Exit(u8),
    Settle(Duration),
    Stubborn,
    Immortal,
    Vanish,
    FailLaunch,
    NeverReady,
    FailSetup,
    Missing,
    Mute,
    /// Runs until a signal arrives.
    Forever,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Script(pub Vec<ScriptStep>);

impl Script {
    pub fn of(spec: &ContainerSpec) -> Script {
        let words: Vec<String> = spec.entrypoint.iter().chain(&spec.command).cloned().collect();
        Script::read(&words)
    }

    pub fn read(words: &[String]) -> Script {
        let text = words.join(" ");
        let text = text.trim_start_matches("sh -c ");
        Script(text.split(';').map(|step| step_of(step.trim())).collect())
    }

    pub fn begins_with(&self, step: ScriptStep) -> bool {
        self.0.first() == Some(&step)
    }
}

fn step_of(text: &str) -> ScriptStep {
    let (verb, rest) = text.split_once(' ').unwrap_or((text, ""));
    match (verb, rest) {
        ("print", rest) => ScriptStep::Print(format!("{rest}\n")),
        ("warn", rest) => ScriptStep::Warn(format!("{rest}\n")),
        ("sleep" | "settle", rest) => {
            match rest.parse().ok().and_then(|s| Duration::try_from_secs_f64(s).ok()) {
                Some(time) if verb == "sleep" => ScriptStep::Sleep(time),
                Some(time) => ScriptStep::Settle(time),
                None => ScriptStep::Forever,
            }
        }
        ("exit", rest) => rest.parse().map_or(ScriptStep::Forever, ScriptStep::Exit),
        ("cat", "") => ScriptStep::Cat,
        ("stubborn", "") => ScriptStep::Stubborn,
        ("immortal", "") => ScriptStep::Immortal,
        ("vanish", "") => ScriptStep::Vanish,
        ("fail-launch", "") => ScriptStep::FailLaunch,
        ("never-ready", "") => ScriptStep::NeverReady,
        ("fail-setup", "") => ScriptStep::FailSetup,
        ("missing", "") => ScriptStep::Missing,
        ("mute", "") => ScriptStep::Mute,
        _ => ScriptStep::Forever,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn script_steps_are_parsed_from_command() {
        let steps: Vec<ScriptStep> = "print a b; sleep 0.5;exit 7; redis-server"
            .split(';')
            .map(|step| step_of(step.trim()))
            .collect();
        let expected = [
            ScriptStep::Print("a b\n".to_owned()),
            ScriptStep::Sleep(Duration::from_millis(500)),
            ScriptStep::Exit(7),
            ScriptStep::Forever,
        ];
        assert_eq!(steps, expected);
    }
}
