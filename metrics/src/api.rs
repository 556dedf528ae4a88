//! Metrics of a scheduler's two HTTP APIs: `berth_api_*`.
//!
//! Guarantees: `route` is always a path template, and `method` is always a method of a known route.
//! The number of series does not grow with clients or containers.

use crate::controllers::ControllerMetrics;
use crate::renamed::{Renamed, STREAM_OPERATIONS};
use prometheus::{
    HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry,
};

/// Values of the label `api`, which names the HTTP API that served a request: `docker`, or
/// `placement` for `/v1`.
pub const DOCKER: &str = "docker";
pub const PLACEMENT: &str = "placement";
/// Value of the `route` label for a request that matches no route.
pub const NO_ROUTE: &str = "none";
/// Values of the `kind` label of the metrics of a scheduler's streams to nodes: the operation that
/// a stream carries.
pub const STREAM_KINDS: [&str; 20] = [
    "attach", "logs", "load", "signal", "resize", "stats", "exec", "errand", "freeze", "health",
    "disk_use", "save", "pull", "push", "make", "registry", "collect", "bring", "volumes", "nics",
];

/// Values of the `work` label for volume jobs. They match the job names in `berth_model`.
const VOLUME_WORKS: [&str; 9] = [
    "snapshot",
    "removal of a snapshot",
    "backup",
    "revert",
    "restore",
    "verification",
    "move",
    "clean-up",
    "removal of a backup",
];
/// Values of the `outcome` label for volume jobs.
const VOLUME_OUTCOMES: [&str; 3] = ["done", "failed", "again"];

/// Metrics of a scheduler's HTTP APIs. Cheap to clone; clones share the same metrics.
#[derive(Clone, Debug)]
pub struct ApiMetrics {
    requests: IntCounterVec,
    seconds: HistogramVec,
    /// Requests whose response has not started.
    pub in_flight: IntGauge,
    pub connections: IntGauge,
    pub connections_refused: IntCounter,
    /// Docker connections that were hijacked from HTTP for attached streams.
    pub hijacked: IntGauge,
    streams_open: IntGaugeVec,
    streams_failed: IntCounterVec,
    /// Open `/v1` event streams.
    pub event_streams: IntGauge,
    /// Event streams that were closed because the client read too slowly.
    pub event_streams_cut: IntCounter,
    volume_jobs: IntCounterVec,
    /// Volumes whose scheduled snapshot or backup is overdue.
    pub volumes_overdue: IntGauge,
    pub controllers: ControllerMetrics,
}

impl ApiMetrics {
    /// Creates and registers the metrics. Fails if they are already registered.
    pub fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let metrics = Self {
            controllers: ControllerMetrics::register(registry)?,
            requests: IntCounterVec::new(
                Opts::new(
                    "berth_api_requests_total",
                    "Completed HTTP requests. `api` is `docker` or `placement` (/v1), `route` is \
                     the path template, and `status` is the HTTP status code.",
                ),
                &["api", "method", "route", "status"],
            )?,
            seconds: HistogramVec::new(
                HistogramOpts::new(
                    "berth_api_request_seconds",
                    "Seconds from receiving the request headers to sending the response headers, \
                     by API, method and route.",
                )
                .buckets(vec![
                    0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0,
                    30.0, 120.0,
                ]),
                &["api", "method", "route"],
            )?,
            in_flight: IntGauge::new(
                "berth_api_requests_in_flight",
                "HTTP requests whose response has not started.",
            )?,
            connections: IntGauge::new(
                "berth_api_docker_connections",
                "Open connections to the Docker endpoint.",
            )?,
            connections_refused: IntCounter::new(
                "berth_api_docker_connections_refused_total",
                "Connections to the Docker endpoint that exceeded the connection limit or failed \
                 the TLS handshake.",
            )?,
            hijacked: IntGauge::new(
                "berth_api_hijacked_connections",
                "Open Docker connections that were hijacked from HTTP for attached streams.",
            )?,
            streams_open: IntGaugeVec::new(
                Opts::new("berth_api_streams_open", "Deprecated name of `berth_api_open_streams`."),
                &["kind"],
            )?,
            streams_failed: IntCounterVec::new(
                Opts::new(
                    "berth_api_streams_failed_total",
                    "Deprecated name of `berth_api_failed_streams_total`.",
                ),
                &["kind"],
            )?,
            event_streams: IntGauge::new("berth_api_event_streams", "Open /v1 event streams.")?,
            event_streams_cut: IntCounter::new(
                "berth_api_event_streams_cut_total",
                "/v1 event streams that were closed because the client read too slowly.",
            )?,
            volume_jobs: IntCounterVec::new(
                Opts::new(
                    "berth_api_volume_jobs_total",
                    "Volume jobs that nodes ran for this replica. `work` is the type of job. \
                     `outcome` is `done`, `failed`, or `again` for an attempt that returned no \
                     result and is retried.",
                ),
                &["work", "outcome"],
            )?,
            volumes_overdue: IntGauge::new(
                "berth_api_volumes_overdue",
                "Volumes whose scheduled snapshot or backup is late by more than its interval, as \
                 seen by the leader. Alert when it is not 0.",
            )?,
        };
        crate::register(registry, metrics.volume_jobs.clone())?;
        crate::register(registry, metrics.volumes_overdue.clone())?;
        crate::register(registry, metrics.event_streams.clone())?;
        crate::register(registry, metrics.event_streams_cut.clone())?;
        crate::register(registry, metrics.requests.clone())?;
        crate::register(registry, metrics.seconds.clone())?;
        crate::register(registry, metrics.in_flight.clone())?;
        crate::register(registry, metrics.connections.clone())?;
        crate::register(registry, metrics.connections_refused.clone())?;
        crate::register(registry, metrics.hijacked.clone())?;
        crate::register(registry, metrics.streams_open.clone())?;
        crate::register(registry, metrics.streams_failed.clone())?;
        Renamed {
            name: "berth_api_open_streams",
            help: "Open streams from this scheduler to nodes. `guest_operation` is work of the \
                guest agent such as `docker cp`, and `image_create` is an image import or commit.",
            label: "operation",
            values: STREAM_OPERATIONS,
        }
        .register(registry, metrics.streams_open.clone())?;
        Renamed {
            name: "berth_api_failed_streams_total",
            help: "Streams to nodes that were refused, failed or were interrupted.",
            label: "operation",
            values: STREAM_OPERATIONS,
        }
        .register(registry, metrics.streams_failed.clone())?;
        for kind in STREAM_KINDS {
            metrics.streams_open.with_label_values(&[kind]).set(0);
            metrics.streams_failed.with_label_values(&[kind]).inc_by(0);
        }
        for work in VOLUME_WORKS {
            for outcome in VOLUME_OUTCOMES {
                metrics.volume_jobs.with_label_values(&[work, outcome]).inc_by(0);
            }
        }
        Ok(metrics)
    }

    /// Records a response. `seconds` is the time from the request headers to the response headers.
    pub fn answered(&self, api: &str, method: &str, route: &str, status: u16, seconds: f64) {
        self.requests.with_label_values(&[api, method, route, &status.to_string()]).inc();
        self.seconds.with_label_values(&[api, method, route]).observe(seconds);
    }

    /// Counts a volume job attempt. `outcome` is `done`, `failed` or `again` (no result, will be
    /// retried).
    pub fn volume_job(&self, work: &str, outcome: &str) {
        self.volume_jobs.with_label_values(&[work, outcome]).inc();
    }

    pub fn stream_opened(&self, kind: &str) {
        self.streams_open.with_label_values(&[kind]).inc();
    }

    pub fn stream_closed(&self, kind: &str) {
        self.streams_open.with_label_values(&[kind]).dec();
    }

    pub fn stream_failed(&self, kind: &str) {
        self.streams_failed.with_label_values(&[kind]).inc();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn api_response_is_counted_and_registering_metrics_twice_fails() {
        let registry = Registry::new();
        let metrics = ApiMetrics::register(&registry).unwrap();
        metrics.answered(DOCKER, "GET", "/_ping", 200, 0.002);
        let text = crate::exposition::text(&registry).unwrap();
        let line =
            r#"berth_api_requests_total{api="docker",method="GET",route="/_ping",status="200"} 1"#;
        assert!(text.contains(line), "{text}");
        assert!(ApiMetrics::register(&registry).is_err());
    }
}
