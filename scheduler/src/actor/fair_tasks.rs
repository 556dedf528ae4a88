//! Runs the tasks of one thread in the order in which they were woken.
//!
//! While its local queue is not empty, tokio's `LocalSet` gives only one turn in 31 to tasks that
//! another thread woke. Heartbeats keep that queue full on a busy session thread, so a session with a
//! message from the dispatcher would wait for many seconds, and its own heartbeats with it.

use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use std::panic::AssertUnwindSafe;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

type Task = LocalBoxFuture<'static, ()>;

thread_local!(static NEW_TASKS: UnboundedSender<Task> = start());

/// Spawns a task on the current arbiter. A panic ends only that task.
pub fn spawn(task: impl Future<Output = ()> + 'static) {
    let task = AssertUnwindSafe(task).catch_unwind().map(drop).boxed_local();
    // This fails only while the arbiter stops, which drops all its tasks.
    let _ = NEW_TASKS.with(|tasks| tasks.send(task));
}

fn start() -> UnboundedSender<Task> {
    let (sender, mut new_tasks) = unbounded_channel();
    let run = async move {
        let mut tasks = FuturesUnordered::new();
        loop {
            tokio::select! {
                Some(task) = new_tasks.recv() => tasks.push(task),
                Some(()) = tasks.next() => {}
                else => return,
            }
        }
    };
    // The tasks would share one cooperative budget. `FuturesUnordered` yields after each round.
    actix_rt::spawn(tokio::task::unconstrained(run));
    sender
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;
    use std::rc::Rc;
    use tokio::sync::oneshot;

    #[actix_rt::test]
    async fn tasks_woken_by_another_thread_do_not_wait_behind_busy_ones() {
        const TASKS: usize = 200;
        let (turns, mut wakers, mut results) = (Rc::new(Cell::new(0)), Vec::new(), Vec::new());
        for _ in 0..TASKS {
            let ((wake, woken), (done, result)) = (oneshot::channel(), oneshot::channel());
            let turns = Rc::clone(&turns);
            spawn(async move {
                woken.await.unwrap();
                done.send(turns.get()).unwrap();
            });
            wakers.push(wake);
            results.push(result);
        }
        let (started, has_started) = oneshot::channel();
        spawn(async move { started.send(()).unwrap() });
        has_started.await.unwrap();
        for _ in 0..TASKS {
            let turns = Rc::clone(&turns);
            spawn(async move {
                loop {
                    turns.set(turns.get() + 1);
                    tokio::task::yield_now().await;
                }
            });
        }
        let wake_all = move || wakers.into_iter().for_each(|wake| wake.send(()).unwrap());
        std::thread::spawn(wake_all).join().unwrap();
        for result in results {
            assert!(result.await.unwrap() <= TASKS);
        }
    }

    #[actix_rt::test]
    async fn panic_ends_only_its_own_task() {
        let (done, is_done) = oneshot::channel();
        spawn(async { std::panic::resume_unwind(Box::new(())) });
        spawn(async move { done.send(()).unwrap() });
        is_done.await.unwrap();
    }
}
