//! Health checks: merges the client's settings over the image's, and renders a container's health.

use crate::{Invalid, time};
use berth_model::container::definition::{HealthDefinition, HealthTest};
use berth_model::container::health::{HealthCheck, HealthReport};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};
use std::time::Duration;

/// A health check as request bodies and images specify it. Times are in nanoseconds, and 0 means
/// unset.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HealthcheckRequest {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub test: Option<Vec<String>>,
    #[serde(skip_serializing_if = "is_zero", deserialize_with = "or_zero")]
    pub interval: i64,
    #[serde(skip_serializing_if = "is_zero", deserialize_with = "or_zero")]
    pub timeout: i64,
    #[serde(skip_serializing_if = "is_zero", deserialize_with = "or_zero")]
    pub start_period: i64,
    #[serde(skip_serializing_if = "is_zero", deserialize_with = "or_zero")]
    pub start_interval: i64,
    #[serde(skip_serializing_if = "is_zero", deserialize_with = "or_zero")]
    pub retries: i64,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde calls it with a reference")]
fn is_zero(number: &i64) -> bool {
    *number == 0
}

/// Deserializes null as 0, because clients send null for unset fields.
fn or_zero<'de, D: Deserializer<'de>>(deserializer: D) -> Result<i64, D::Error> {
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}

const MS: i64 = 1_000_000;

impl From<HealthDefinition> for HealthcheckRequest {
    fn from(health: HealthDefinition) -> Self {
        let HealthDefinition { test, interval, timeout, start_period, start_interval, retries } =
            health;
        let of_kind =
            |kind: &str, words: Vec<String>| Some([vec![kind.to_owned()], words].concat());
        let test = match test {
            HealthTest::Inherited => None,
            HealthTest::Disabled => of_kind("NONE", Vec::new()),
            HealthTest::Command(words) => of_kind("CMD", words),
            HealthTest::Shell(words) => of_kind("CMD-SHELL", words),
        };
        let [interval, timeout, start_period, start_interval] =
            [interval, timeout, start_period, start_interval]
                .map(|it| i64::try_from(it.as_nanos()).unwrap_or(i64::MAX));
        Self { test, interval, timeout, start_period, start_interval, retries: retries.into() }
    }
}

impl HealthcheckRequest {
    pub fn decode(&self) -> Result<HealthDefinition, Invalid> {
        self.validate()?;
        let time = |ns: i64| Duration::from_nanos(ns.unsigned_abs());
        Ok(HealthDefinition {
            test: match self.test.as_deref().unwrap_or_default() {
                [] => HealthTest::Inherited,
                [kind, words @ ..] if kind == "CMD" => HealthTest::Command(words.to_vec()),
                [kind, words @ ..] if kind == "CMD-SHELL" => HealthTest::Shell(words.to_vec()),
                _ => HealthTest::Disabled,
            },
            interval: time(self.interval),
            timeout: time(self.timeout),
            start_period: time(self.start_period),
            start_interval: time(self.start_interval),
            retries: u32::try_from(self.retries).unwrap_or(u32::MAX),
        })
    }

    pub(crate) fn warning(&self) -> Option<String> {
        let kind = self.unknown_kind()?;
        Some(format!(
            "Unknown healthcheck type '{kind}' (expected 'CMD'): the container has no health check"
        ))
    }

    /// Fills the fields that the client left unset from the image's health check.
    pub fn over(self, image: Option<HealthcheckRequest>) -> HealthcheckRequest {
        let image = image.unwrap_or_default();
        let or = |own: i64, other: i64| if own == 0 { other } else { own };
        HealthcheckRequest {
            test: self.test.filter(|test| !test.is_empty()).or(image.test),
            interval: or(self.interval, image.interval),
            timeout: or(self.timeout, image.timeout),
            start_period: or(self.start_period, image.start_period),
            start_interval: or(self.start_interval, image.start_interval),
            retries: or(self.retries, image.retries),
        }
    }

    /// Returns the first word of `test` if it is not a known check type. Docker Engine runs no
    /// check in that case.
    pub fn unknown_kind(&self) -> Option<&str> {
        let kind = self.test.as_ref()?.first()?.as_str();
        (!["NONE", "CMD", "CMD-SHELL"].contains(&kind)).then_some(kind)
    }

    /// Validates the times and the retry count, which are checked even without a command.
    pub fn validate(&self) -> Result<(), Invalid> {
        let times = [
            ("Interval", self.interval),
            ("Timeout", self.timeout),
            ("StartPeriod", self.start_period),
            ("StartInterval", self.start_interval),
        ];
        if let Some((name, _)) = times.into_iter().find(|(_, ns)| *ns != 0 && *ns < MS) {
            return Err(Invalid::bad(format!("{name} in Healthcheck cannot be less than 1ms")));
        }
        if self.retries < 0 {
            return Err(Invalid::bad("Retries in Healthcheck cannot be negative"));
        }
        Ok(())
    }

    /// Builds the health check to run, if any. `shell` is the command prefix for `CMD-SHELL`
    /// checks.
    pub fn check(&self, shell: &[String]) -> Result<Option<HealthCheck>, Invalid> {
        let Some((kind, words)) = self.test.as_ref().and_then(|test| test.split_first()) else {
            return Ok(None);
        };
        let command = match kind.as_str() {
            "CMD" => words.to_vec(),
            "CMD-SHELL" => shell.iter().chain(words).cloned().collect(),
            // `NONE` and unknown check types both disable the check.
            _ => return Ok(None),
        };
        if command.is_empty() || command.iter().any(|word| word.contains('\0')) {
            return Err(Invalid::bad("Healthcheck: the command is empty or contains a zero byte"));
        }
        self.validate()?;
        let millis = |ns: i64, default: u64| match ns {
            0 => default,
            ns => u64::try_from(ns / MS).unwrap_or(default),
        };
        let retries = match self.retries {
            0 => HealthCheck::RETRIES,
            retries => u32::try_from(retries).unwrap_or(u32::MAX),
        };
        Ok(Some(HealthCheck {
            command,
            interval_ms: millis(self.interval, HealthCheck::INTERVAL_MS),
            timeout_ms: millis(self.timeout, HealthCheck::TIMEOUT_MS),
            start_period_ms: millis(self.start_period, 0),
            start_interval_ms: millis(self.start_interval, HealthCheck::START_INTERVAL_MS),
            retries,
        }))
    }
}

/// Returns the health check and the shell from an image's config document.
pub fn of_image(document: &str) -> (Option<HealthcheckRequest>, Option<Vec<String>>) {
    let Ok(document) = serde_json::from_str::<Value>(document) else { return (None, None) };
    let config = &document["config"];
    let health = serde_json::from_value(config["Healthcheck"].clone()).ok().flatten();
    let shell = serde_json::from_value(config["Shell"].clone()).ok().flatten();
    (health, shell)
}

/// Renders `State.Health` for inspect.
pub fn show(report: &HealthReport) -> Value {
    let log = report.log.iter().map(|result| {
        json!({
            "Start": time::show_ns(result.began_ns),
            "End": time::show_ns(result.ended_ns),
            "ExitCode": result.code,
            "Output": result.output,
        })
    });
    json!({
        "Status": report.health.name(),
        "FailingStreak": report.failing,
        "Log": log.collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(value: Value) -> HealthcheckRequest {
        serde_json::from_value(value).unwrap()
    }

    fn check(client: Value, image: Value) -> Result<Option<HealthCheck>, String> {
        let shell = ["/bin/sh".to_owned(), "-c".to_owned()];
        let merged = request(client).over(Some(request(image)));
        merged.check(&shell).map_err(|invalid| invalid.to_string())
    }

    #[test]
    fn client_health_settings_override_image_settings() {
        let image = json!({"Test": ["CMD-SHELL", "curl x"], "Interval": 5_000_000_000_i64});
        let found = check(json!({"Retries": 7}), image.clone()).unwrap().unwrap();
        assert_eq!(found.command, ["/bin/sh", "-c", "curl x"]);
        assert_eq!((found.interval_ms, found.timeout_ms, found.retries), (5_000, 30_000, 7));
        assert_eq!(check(json!({"Test": ["NONE"]}), image.clone()), Ok(None));
        // docker-py sends null for unset fields.
        let own = json!({"Test": ["CMD", "true"], "Interval": null, "Retries": null});
        let own = check(own, image).unwrap().unwrap();
        assert_eq!(own.command, ["true"]);
    }

    #[test]
    fn invalid_health_check_is_refused() {
        let test = |more: Value| {
            let mut request = json!({"Test": ["CMD", "true"]});
            request.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
            check(request, json!({}))
        };
        assert!(test(json!({"Interval": 5})).unwrap_err().contains("Interval"));
        assert!(test(json!({"Retries": -1})).unwrap_err().contains("negative"));
        assert!(test(json!({"Test": ["CMD"]})).is_err());
    }

    #[test]
    fn unknown_check_type_is_detected_and_disables_check() {
        let odd = request(json!({"Test": ["FROB", "x"]}));
        assert_eq!((odd.unknown_kind(), odd.check(&[])), (Some("FROB"), Ok(None)));
        for known in [json!({"Test": ["NONE"]}), json!({"Test": []}), json!({})] {
            assert_eq!(request(known).unknown_kind(), None);
        }
    }
}
