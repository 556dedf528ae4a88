//! A gauge with labels, which is either in a registry or written as text directly.

use prometheus::{GaugeVec, Opts, Registry, Result};
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Callers pass the label values in the order in which the metric's definition lists the label names.
pub struct Gauges(Storage);

enum Storage {
    Registered(GaugeVec),
    Written(Arc<Family>),
}

/// The series of one metric.
pub(super) struct Family {
    name: &'static str,
    help: &'static str,
    /// The label names in alphabetical order, each with the position of its value.
    labels: Vec<(&'static str, usize)>,
    /// The values, by their labels in the text format.
    series: Mutex<BTreeMap<String, f64>>,
}

impl Gauges {
    pub fn set(&self, labels: &[&str], value: f64) {
        match &self.0 {
            Storage::Registered(gauges) => gauges.with_label_values(labels).set(value),
            Storage::Written(family) => drop(family.series().insert(family.key(labels), value)),
        }
    }

    pub fn increment(&self, labels: &[&str]) {
        match &self.0 {
            Storage::Registered(gauges) => gauges.with_label_values(labels).inc(),
            Storage::Written(family) => {
                *family.series().entry(family.key(labels)).or_default() += 1.0
            }
        }
    }

    pub(super) fn registered(
        registry: &Registry,
        name: &str,
        labels: &[&str],
        help: &str,
    ) -> Result<Gauges> {
        let gauges = GaugeVec::new(Opts::new(name, help), labels)?;
        crate::register(registry, gauges.clone()).map(|()| Gauges(Storage::Registered(gauges)))
    }

    pub(super) fn written(
        name: &'static str,
        labels: &[&'static str],
        help: &'static str,
    ) -> (Gauges, Arc<Family>) {
        let mut labels: Vec<_> = labels.iter().copied().zip(0..).collect();
        labels.sort_unstable();
        let family = Arc::new(Family { name, help, labels, series: Mutex::default() });
        (Gauges(Storage::Written(Arc::clone(&family))), family)
    }
}

impl Family {
    /// Appends the metric, unless it has no series.
    pub(super) fn write(&self, text: &mut String) {
        let (Family { name, help, .. }, series) = (self, self.series());
        if !series.is_empty() {
            let help = help.replace('\\', r"\\").replace('\n', r"\n");
            let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} gauge");
        }
        for (labels, value) in &*series {
            let _ = writeln!(text, "{name}{{{labels}}} {value}");
        }
    }

    fn key(&self, values: &[&str]) -> String {
        assert_eq!(values.len(), self.labels.len(), "the labels of {}", self.name);
        let mut key = String::with_capacity(64);
        for (name, position) in &self.labels {
            key.extend([if key.is_empty() { "" } else { "," }, name, "=\""]);
            for character in values[*position].chars() {
                match character {
                    '\\' | '"' => key.extend(['\\', character]),
                    '\n' => key.push_str(r"\n"),
                    _ => key.push(character),
                }
            }
            key.push('"');
        }
        key
    }

    fn series(&self) -> MutexGuard<'_, BTreeMap<String, f64>> {
        self.series.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
