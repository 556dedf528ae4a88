//! Runs a [`Controller`]: decides when it makes a pass, contains its panics, and records its successes.
//!
//! Guarantees: passes of one controller never overlap. A panic ends only its pass or job, is
//! reported, and is followed by a pause. Only a requested pass runs on a follower.

use berth_scheduler::{Fleet, ReadError, SubmitError};
use futures_util::FutureExt as _;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

/// Minimum time between two passes, so that one pass covers a burst of changes.
const PAUSE_MIN: Duration = Duration::from_millis(10);
pub(crate) const PAUSE_AFTER_PANIC: Duration = Duration::from_secs(5);

/// A background task of the leader. Its value is only a cache: the work is recorded in the fleet.
pub(crate) trait Controller: Send + Sized + 'static {
    /// The label in metrics, logs and the status.
    const NAME: &str;
    /// The longest wait for the next pass.
    const PERIOD: Duration;
    /// If set, a pass also follows each change of the fleet, after this delay.
    const AFTER_CHANGE: Option<Duration> = None;
    /// The pause after a pass is this many times as long as the pass, which bounds its share of a CPU.
    const IDLE_RATIO: u32 = 0;

    /// Does the work that is due. Work that can take long belongs in [`Pass::spawn`].
    fn pass(&mut self, pass: &Pass) -> impl Future<Output = Result<(), PassError>> + Send;

    /// Completes when the controller needs an early pass. May be cancelled.
    fn woken(&mut self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }

    /// Follows the loss of leadership. Dropping the old value aborts its jobs.
    fn step_down(&mut self, fresh: Self) {
        *self = fresh;
    }
}

/// The cell was unavailable. The next pass tries again.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PassError {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Submit(#[from] SubmitError),
}

pub(crate) type Fleets = Box<dyn std::ops::DerefMut<Target = watch::Receiver<Arc<Fleet>>> + Send>;

/// The scheduler on which a controller runs.
pub(crate) trait Replica: Send + Sync {
    fn fleets(&self) -> Fleets;
    fn is_leader(&self) -> bool;
    fn record_success(&self, controller: &'static str);
    fn record_panic(&self, controller: &'static str);
}

pub(crate) struct Pass {
    /// The newest fleet of this replica. A deletion needs a linearizable read instead.
    pub fleet: Arc<Fleet>,
    panics: Arc<Panics>,
}

/// Work that outlasts its pass. Dropping it aborts the work. It yields `None` after a panic.
pub(crate) struct Job<T = ()>(JoinHandle<Option<T>>);

struct Panics {
    replica: Arc<dyn Replica>,
    controller: &'static str,
    count: AtomicUsize,
}

/// Runs until the replica stops. Notifying `requests` causes a pass, whether or not the replica leads.
pub(crate) async fn drive<C: Controller>(
    replica: Arc<dyn Replica>,
    requests: &Notify,
    create: impl Fn() -> C,
) {
    let panics = Arc::new(Panics { replica, controller: C::NAME, count: 0.into() });
    while panics.contain(make_passes(&panics, requests, &create)).await.is_none() {}
}

async fn make_passes<C: Controller>(
    panics: &Arc<Panics>,
    requests: &Notify,
    create: impl Fn() -> C,
) {
    let replica = &panics.replica;
    let (mut controller, mut fleets) = (create(), replica.fleets());
    let (mut has_led, mut is_requested) = (false, false);
    let mut known_panics = panics.count.load(Ordering::Relaxed);
    fleets.mark_changed();
    loop {
        tokio::select! {
            biased;
            () = requests.notified() => is_requested = true,
            () = controller.woken() => {}
            () = sleep(C::PERIOD) => {}
            changed = fleets.changed(), if C::AFTER_CHANGE.is_some() => if changed.is_err() { return },
        }
        if let Some(delay) = C::AFTER_CHANGE.filter(|it| !it.is_zero()) {
            sleep(delay).await;
        }
        let (began, leads) = (Instant::now(), replica.is_leader());
        if std::mem::replace(&mut has_led, leads) && !leads {
            controller.step_down(create());
        }
        if std::mem::take(&mut is_requested) || leads {
            let fleet = Arc::clone(&fleets.borrow_and_update());
            let result = controller.pass(&Pass { fleet, panics: Arc::clone(panics) }).await;
            let before = std::mem::replace(&mut known_panics, panics.count.load(Ordering::Relaxed));
            match result {
                Ok(()) if before == known_panics => replica.record_success(C::NAME),
                Ok(()) => {}
                Err(error) => tracing::debug!(controller = C::NAME, %error, "waiting for the cell"),
            }
        }
        sleep(PAUSE_MIN.max(began.elapsed() * C::IDLE_RATIO)).await;
    }
}

impl Pass {
    pub fn spawn<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Job<T> {
        let (panics, work) = (Arc::clone(&self.panics), work.boxed());
        Job(tokio::spawn(async move { panics.contain(work).await }))
    }

    /// Runs the work for one object, so that its panic does not keep the pass from the other objects.
    pub fn isolate<T>(&self, work: impl FnOnce() -> T) -> Option<T> {
        std::panic::catch_unwind(AssertUnwindSafe(work)).map_err(|_| self.panics.record()).ok()
    }

    /// Like [`Self::isolate`], on the blocking thread pool.
    pub async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Fleet) -> T + Send + 'static,
    ) -> Option<T> {
        let pass = Pass { fleet: Arc::clone(&self.fleet), panics: Arc::clone(&self.panics) };
        tokio::task::spawn_blocking(move || pass.isolate(|| work(&pass.fleet))).await.ok()?
    }
}

impl Panics {
    async fn contain<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let result = AssertUnwindSafe(work).catch_unwind().await.ok();
        if result.is_none() {
            self.record();
            sleep(PAUSE_AFTER_PANIC).await;
        }
        result
    }

    fn record(&self) {
        tracing::error!(controller = self.controller, "a controller panicked; retrying its work");
        self.count.fetch_add(1, Ordering::Relaxed);
        self.replica.record_panic(self.controller);
    }
}

impl<T> Job<T> {
    pub fn is_running(&self) -> bool {
        !self.0.is_finished()
    }
}

impl<T> Future for Job<T> {
    type Output = Option<T>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<T>> {
        self.0.poll_unpin(context).map(|result| result.ok()?)
    }
}

impl<T> Drop for Job<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Mutex;

    #[derive(Clone, Copy, Default, PartialEq)]
    enum Fault {
        #[default]
        None,
        Pass,
        Object,
        Job,
    }

    #[derive(Default)]
    struct World {
        fleets: watch::Sender<Arc<Fleet>>,
        leads: watch::Sender<bool>,
        fault: watch::Sender<Fault>,
        requests: Notify,
        log: Mutex<Vec<&'static str>>,
        /// Each running job holds a reference.
        jobs: Arc<()>,
    }

    impl World {
        fn start(leads: bool, fault: Fault) -> Arc<World> {
            let world = Arc::new(World::default());
            world.leads.send_replace(leads);
            world.fault.send_replace(fault);
            let it = world.clone();
            tokio::spawn(async move {
                drive(it.clone(), &it.requests, || Sample(it.clone(), None)).await;
            });
            world
        }

        fn note(&self, event: &'static str) {
            self.log.lock().unwrap().push(event);
        }

        /// Advances the paused clock, and returns the events of that time.
        async fn after(&self, seconds: u64) -> String {
            sleep(Duration::from_secs(seconds)).await;
            std::mem::take(&mut *self.log.lock().unwrap()).join(" ")
        }
    }

    impl Replica for World {
        fn fleets(&self) -> Fleets {
            Box::new(Box::new(self.fleets.subscribe()))
        }

        fn is_leader(&self) -> bool {
            *self.leads.borrow()
        }

        fn record_success(&self, _: &'static str) {
            self.note("success");
        }

        fn record_panic(&self, _: &'static str) {
            self.note("panic");
        }
    }

    struct Sample(Arc<World>, Option<Job>);

    impl Controller for Sample {
        const NAME: &str = "sample";
        const PERIOD: Duration = Duration::from_secs(60);
        const AFTER_CHANGE: Option<Duration> = Some(Duration::ZERO);

        async fn pass(&mut self, pass: &Pass) -> Result<(), PassError> {
            let (fault, reference) = (*self.0.fault.borrow(), self.0.jobs.clone());
            assert!(fault != Fault::Pass);
            pass.compute(move |_| assert!(fault != Fault::Object)).await;
            if !self.1.as_ref().is_some_and(Job::is_running) {
                self.0.note("job");
                self.1 = Some(pass.spawn(async move {
                    assert!(fault != Fault::Job);
                    std::future::pending::<()>().await;
                    drop(reference);
                }));
            }
            Ok(())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn panic_in_pass_is_reported_and_controller_restarts_after_a_pause() {
        let world = World::start(true, Fault::Pass);
        assert_eq!(world.after(9).await, "panic panic");
        world.fault.send_replace(Fault::None);
        assert_eq!(world.after(2).await, "job success");
    }

    #[tokio::test(start_paused = true)]
    async fn panic_for_one_object_lets_the_pass_go_on_but_is_no_success() {
        assert_eq!(World::start(true, Fault::Object).after(1).await, "panic job");
    }

    #[tokio::test(start_paused = true)]
    async fn panic_in_job_is_reported_and_delays_the_next_attempt() {
        let world = World::start(true, Fault::Job);
        assert_eq!(world.after(1).await, "job success panic");
        world.fault.send_replace(Fault::None);
        world.fleets.send_modify(|_| ());
        assert_eq!(world.after(1).await, "");
        assert_eq!(world.after(60).await, "job success");
    }

    #[tokio::test(start_paused = true)]
    async fn loss_of_leadership_aborts_jobs_and_leaves_only_requested_passes() {
        let world = World::start(true, Fault::None);
        assert_eq!(world.after(61).await, "job success success");
        assert_eq!(Arc::strong_count(&world.jobs), 2);
        world.leads.send_replace(false);
        assert_eq!(world.after(600).await, "");
        assert_eq!(Arc::strong_count(&world.jobs), 1);
        world.requests.notify_one();
        assert_eq!(world.after(600).await, "job success");
    }
}
