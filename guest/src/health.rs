//! A container's health state: schedules checks and derives the status from their results. This
//! module is pure, and follows Docker Engine's rules.

use berth_model::container::health::{CheckResult, Health, HealthCheck, HealthReport};

const MS: u64 = 1_000_000;

/// The health state of one container. Times are nanoseconds since the guest booted.
pub struct HealthMonitor {
    check: HealthCheck,
    started: u64,
    report: HealthReport,
}

impl HealthMonitor {
    pub fn new(check: HealthCheck, started: u64) -> HealthMonitor {
        HealthMonitor { check, started, report: HealthReport::default() }
    }

    pub fn report(&self) -> &HealthReport {
        &self.report
    }

    /// Returns the start time of the next check, given that the previous check ended at `now`.
    pub fn next(&self, now: u64) -> u64 {
        let starting = self.report.health == Health::Starting && self.in_start_period(now);
        let interval = if starting { self.check.start_interval_ms } else { self.check.interval_ms };
        now.saturating_add(interval.saturating_mul(MS))
    }

    /// Returns the deadline of a check that starts at `now`.
    pub fn check_deadline(&self, now: u64) -> u64 {
        now.saturating_add(self.check.timeout_ms.saturating_mul(MS))
    }

    /// Records the result of a check that started at `started_at`.
    pub fn record(&mut self, result: CheckResult, started_at: u64) {
        let passed = result.code == 0;
        let report = &mut self.report;
        if report.log.len() >= HealthCheck::LOG_MAX {
            report.log.remove(0);
        }
        report.log.push(result);
        if passed {
            report.failing = 0;
            report.health = Health::Healthy;
            return;
        }
        // A failed health check during the start period does not count towards the retry limit,
        // unless an earlier check has passed.
        if report.health == Health::Starting && self.in_start_period(started_at) {
            return;
        }
        self.report.failing += 1;
        if self.report.failing >= self.check.retries.max(1) {
            self.report.health = Health::Unhealthy;
        }
    }

    fn in_start_period(&self, at: u64) -> bool {
        at.saturating_sub(self.started) < self.check.start_period_ms.saturating_mul(MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1000 * MS;

    fn watch(start_period_ms: u64) -> HealthMonitor {
        let check = HealthCheck {
            command: vec!["true".to_string()],
            interval_ms: 10_000,
            timeout_ms: 1_000,
            start_period_ms,
            start_interval_ms: 2_000,
            retries: 2,
        };
        HealthMonitor::new(check, 0)
    }

    /// Records one check per second with these exit codes. Returns the status and failure count
    /// after each check.
    fn check(watch: &mut HealthMonitor, codes: &[i32]) -> String {
        let mut states = Vec::new();
        for (code, second) in codes.iter().zip(1..) {
            let result =
                CheckResult { began_ns: 0, ended_ns: 0, code: *code, output: String::new() };
            watch.record(result, second * SECOND);
            states.push(format!("{}{}", watch.report.health.name(), watch.report.failing));
        }
        states.join(" ")
    }

    #[test]
    fn consecutive_failures_mark_unhealthy_and_one_success_recovers() {
        let states = check(&mut watch(0), &[1, 0, -1, 7, 0]);
        assert_eq!(states, "starting1 healthy0 healthy1 unhealthy2 healthy0");
    }

    #[test]
    fn start_period_failures_are_ignored_until_first_success() {
        assert_eq!(
            check(&mut watch(3_500), &[1, 1, 1, 1]),
            "starting0 starting0 starting0 starting1"
        );
        assert_eq!(check(&mut watch(9_000), &[0, 1, 1]), "healthy0 healthy1 unhealthy2");
    }

    #[test]
    fn start_interval_applies_while_starting() {
        let mut watch = watch(5_000);
        assert_eq!(watch.next(SECOND), 3 * SECOND);
        assert_eq!(watch.next(6 * SECOND), 16 * SECOND);
        check(&mut watch, &[0]);
        assert_eq!(watch.next(2 * SECOND), 12 * SECOND);
    }

    #[test]
    fn log_keeps_last_five_checks() {
        let mut watch = watch(0);
        check(&mut watch, &[1, 2, 3, 4, 5, 6]);
        let codes: Vec<i32> = watch.report.log.iter().map(|result| result.code).collect();
        assert_eq!(codes, [2, 3, 4, 5, 6]);
    }
}
