//! Exports a renamed metric under its current name too, with clearer label values. The name from
//! earlier releases is still exported.
//!
//! Only the metric with the old name is updated. The metric with the current name is derived from
//! it at each scrape, so the two cannot disagree.

use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{Error, Registry};

/// The current name, help text and label of a renamed metric. The metric must have exactly one
/// label.
pub(crate) struct Renamed {
    pub name: &'static str,
    pub help: &'static str,
    pub label: &'static str,
    /// Pairs of a label value from an earlier release and its replacement. Other values are
    /// unchanged.
    pub values: &'static [(&'static str, &'static str)],
}

/// Pairs of an old value of the stream metrics' `kind` label and the clearer value that the renamed
/// metrics export instead.
pub(crate) const STREAM_OPERATIONS: &[(&str, &str)] = &[
    ("errand", "guest_operation"),
    ("make", "image_create"),
    ("bring", "image_transfer"),
    ("collect", "image_gc"),
];

struct RenamedCollector<C> {
    released: C,
    renamed: Renamed,
    description: Desc,
}

impl Renamed {
    pub fn register(
        self,
        registry: &Registry,
        released: impl Collector + 'static,
    ) -> Result<(), Error> {
        let labels = vec![self.label.to_owned()];
        let description =
            Desc::new(self.name.to_owned(), self.help.to_owned(), labels, Default::default())?;
        crate::register(registry, RenamedCollector { released, renamed: self, description })
    }
}

impl<C: Collector> Collector for RenamedCollector<C> {
    fn desc(&self) -> Vec<&Desc> {
        vec![&self.description]
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let Renamed { name, help, label, values } = self.renamed;
        let mut families = self.released.collect();
        for family in &mut families {
            family.set_name(name.to_owned());
            family.set_help(help.to_owned());
            for series in family.mut_metric() {
                let mut pairs = series.take_label();
                for pair in &mut pairs {
                    pair.set_name(label.to_owned());
                    if let Some((_, value)) = values.iter().find(|(old, _)| *old == pair.value()) {
                        pair.set_value((*value).to_owned());
                    }
                }
                series.set_label(pairs);
            }
        }
        families
    }
}

#[cfg(test)]
mod tests {
    use crate::node::NodeMetrics;
    use prometheus::{Registry, TextEncoder};

    #[test]
    fn released_and_renamed_metrics_report_the_same_values() {
        let registry = Registry::new();
        let metrics = NodeMetrics::register(&registry).unwrap();
        metrics.streams_open("errand").set(2);
        metrics.streams_open("exec").set(3);
        let text = TextEncoder::new().encode_to_string(&registry.gather()).unwrap();
        for line in [
            r#"berth_node_streams_open{kind="errand"} 2"#,
            r#"berth_node_open_streams{operation="guest_operation"} 2"#,
            r#"berth_node_open_streams{operation="exec"} 3"#,
            r#"berth_node_switch_frames_total{way="cable"} 0"#,
            r#"berth_node_switch_forwarded_frames_total{destination="vm"} 0"#,
        ] {
            assert!(text.lines().any(|found| found == line), "{line} is missing from {text}");
        }
        assert!(!text.contains(r#"operation="errand""#), "{text}");
    }
}
