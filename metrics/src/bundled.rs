//! The Prometheus rules, Grafana dashboards and provisioning files that `berth monitoring` writes,
//! embedded from this crate.

/// Prometheus rule files, as pairs of file name and content.
pub const RULES: [(&str, &str); 2] = [
    ("alerts.yml", include_str!("../rules/alerts.yml")),
    ("recording.yml", include_str!("../rules/recording.yml")),
];

/// Grafana dashboards, as pairs of file name and content.
pub const DASHBOARDS: [(&str, &str); 5] = [
    ("fleet.json", include_str!("../dashboards/fleet.json")),
    ("cluster.json", include_str!("../dashboards/cluster.json")),
    ("host.json", include_str!("../dashboards/host.json")),
    ("tenant.json", include_str!("../dashboards/tenant.json")),
    ("berth.json", include_str!("../dashboards/berth.json")),
];

pub const DASHBOARD_PROVIDER: &str = include_str!("../provisioning/dashboards/berth.yml");
/// The default dashboard directory in the text of [`DASHBOARD_PROVIDER`]. `berth monitoring`
/// replaces this string with the real directory.
pub const DASHBOARD_FOLDER: &str = "/etc/grafana/dashboards/berth";

pub const DATA_SOURCE: &str = include_str!("../provisioning/datasources/berth.yml");
/// The default Prometheus URL in the text of [`DATA_SOURCE`]. `berth monitoring` replaces this
/// string with the real URL.
pub const PROMETHEUS_URL: &str = "http://localhost:9090";
