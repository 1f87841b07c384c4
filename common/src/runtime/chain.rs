//! Keeps a short sequence of tasks that wake each other on one thread.
//!
//! A message passes through about eight tasks. Tokio wakes another worker thread whenever a task wakes two
//! others, or a fourth one in a row. That costs more than a small message does, and the other worker usually
//! finds nothing left to do. A [`chained`] future that is woken by another chained future is therefore polled
//! right after it, on the same thread. Work beyond the limits below goes to tokio, which spreads it over all
//! workers, and so does all work while no worker is asleep.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use async_task::{Builder, Runnable};
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::runtime::{Handle, Id};
use tokio::task::coop;

/// Maximum number of futures that wait in a chain. Other workers cannot take them, so a wide fan-out must not
/// stay here.
const WAITING_MAX: usize = 4;
/// Maximum number of polls in one chain, so that futures that keep waking each other do not starve other tasks.
const POLLS_MAX: usize = 16;

/// The number of sleeping workers in the runtimes that [`Settings`](super::Settings) has built.
pub(super) static SLEEPING_WORKERS: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static CHAIN: RefCell<Chain> = const { RefCell::new(Chain { runtime: None, waiting: VecDeque::new() }) };
}

struct Chain {
    /// The runtime whose futures this thread is polling, or `None` if no chain is running.
    runtime: Option<Id>,
    waiting: VecDeque<(Runnable, Arc<Home>)>,
}

/// The tokio task that awaits a chained future, and polls it whenever no chain does.
struct Home {
    runtime: Id,
    woken: Mutex<Option<Runnable>>,
    waker: AtomicWaker,
}

impl Home {
    fn wake(&self, runnable: Runnable) {
        *self.woken.lock() = Some(runnable);
        self.waker.wake();
    }
}

/// Runs `future` so that other chained futures can continue with it on their thread. Pass the result directly
/// to a spawn function, because the other futures would see any task-local value or span around it.
///
/// If the result is dropped while another thread is polling `future`, that thread drops `future` afterwards.
pub fn chained<F>(future: F) -> impl Future<Output = F::Output> + Send
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    let future = Box::pin(future);
    async move {
        let runtime = Handle::current();
        if runtime.metrics().num_workers() == 1 {
            return future.await;
        }
        let home =
            Arc::new(Home { runtime: runtime.id(), woken: Mutex::default(), waker: AtomicWaker::new() });
        let weak = Arc::downgrade(&home);
        let (runnable, mut task) = Builder::new()
            .propagate_panic(true)
            .spawn(|()| future, move |runnable| schedule(runnable, &weak));
        *home.woken.lock() = Some(runnable);
        poll_fn(|context| {
            home.waker.register(context.waker());
            let woken = home.woken.lock().take();
            if let Some(runnable) = woken {
                run_chain(runnable, home.runtime);
            }
            Pin::new(&mut task).poll(context)
        })
        .await
    }
}

/// Adds a woken future to this thread's chain, or else wakes its own task.
fn schedule(runnable: Runnable, home: &Weak<Home>) {
    // Without a home nobody awaits the future, and dropping `runnable` drops it.
    let Some(home) = home.upgrade() else { return };
    let has_room = |chain: &RefCell<Chain>| {
        let chain = chain.borrow();
        chain.runtime == Some(home.runtime) && chain.waiting.len() < WAITING_MAX
    };
    // The chain no longer exists if the destructor of another thread-local value wakes a future.
    if SLEEPING_WORKERS.load(Ordering::Relaxed) > 0 && CHAIN.try_with(has_room) == Ok(true) {
        CHAIN.with_borrow_mut(|chain| chain.waiting.push_back((runnable, home)));
    } else {
        home.wake(runnable);
    }
}

/// Polls `first`, and then the futures that it wakes directly or indirectly.
fn run_chain(first: Runnable, runtime: Id) {
    let next = || CHAIN.with_borrow_mut(|chain| chain.waiting.pop_front());
    let outer = CHAIN.with_borrow_mut(|chain| chain.runtime.replace(runtime));
    first.run();
    for _ in 1..POLLS_MAX {
        // A used-up budget shows that there is enough work to justify another thread.
        let Some((runnable, _)) = coop::has_budget_remaining().then(next).flatten() else { break };
        runnable.run();
    }
    CHAIN.with_borrow_mut(|chain| chain.runtime = outer);
    while let Some((runnable, home)) = next() {
        home.wake(runnable);
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroUsize;

    use std::task::Poll;

    use futures::future::join_all;
    use tokio::sync::{mpsc, oneshot};

    use super::*;
    use crate::runtime::Settings;

    const WORKERS: usize = 8;

    /// Runs a test on a runtime that has so many workers that some are always asleep.
    fn run(test: impl Future<Output = ()>) {
        let settings = Settings { threads: NonZeroUsize::new(WORKERS), ..Settings::default() };
        let runtime = settings.build().expect("the runtime starts");
        while (0..WORKERS).any(|worker| runtime.metrics().worker_park_count(worker) == 0) {
            std::thread::yield_now();
        }
        runtime.block_on(test);
    }

    /// Starts a chained future that waits for a signal and then calls `then`. Returns once it is waiting.
    async fn waiting<T: Send + 'static>(
        then: impl FnOnce() -> T + Send + 'static,
    ) -> (oneshot::Sender<()>, tokio::task::JoinHandle<T>) {
        let ((signal, mut signalled), (started, has_started)) = (oneshot::channel(), oneshot::channel());
        let task = tokio::spawn(async move {
            let mut future = Box::pin(chained(async move {
                (&mut signalled).await.expect("the test sends the signal");
                then()
            }));
            assert!(poll_fn(|context| Poll::Ready(future.as_mut().poll(context).is_pending())).await);
            started.send(()).expect("the test waits");
            future.await
        });
        has_started.await.expect("the future starts");
        (signal, task)
    }

    #[test]
    fn a_woken_future_is_polled_within_the_task_that_woke_it() {
        run(async {
            let (signal, woken) = waiting(tokio::task::id).await;
            let waker = tokio::spawn(chained(async move { signal.send(()) }));
            assert_eq!(woken.await.expect("no panic"), waker.id());
        });
    }

    #[test]
    fn a_wide_fan_out_is_left_to_the_runtime() {
        run(async {
            let (mut signals, mut tasks) = (Vec::new(), Vec::new());
            for _ in 0..100 {
                let (signal, task) = waiting(tokio::task::id).await;
                signals.push(signal);
                tasks.push(task);
            }
            let waker = tokio::spawn(chained(async move {
                signals.into_iter().for_each(|signal| signal.send(()).expect("the future waits"));
            }));
            let ids = join_all(tasks).await.into_iter().map(|id| id.expect("no panic"));
            assert!(ids.filter(|id| *id == waker.id()).count() <= WAITING_MAX);
        });
    }

    #[test]
    fn a_panic_fails_only_the_task_of_the_future_that_panicked() {
        run(async {
            let (signal, woken) = waiting(|| panic!("this panic is expected")).await;
            tokio::spawn(chained(async move { signal.send(()) })).await.expect("no panic").expect("sent");
            assert!(woken.await.expect_err("the future panics").is_panic());
        });
    }

    #[test]
    fn aborting_the_task_drops_the_future() {
        run(async {
            let (signal, task) = waiting(|| ()).await;
            task.abort();
            assert!(task.await.expect_err("the task is aborted").is_cancelled());
            assert!(signal.is_closed());
        });
    }

    #[test]
    fn a_future_that_keeps_waking_itself_lets_its_task_be_aborted() {
        run(async {
            let (polled, mut polls) = mpsc::unbounded_channel();
            let spinning = tokio::spawn(chained(poll_fn(move |context| {
                context.waker().wake_by_ref();
                polled.send(()).map_or(Poll::Ready(()), |()| Poll::Pending)
            })));
            polls.recv().await;
            spinning.abort();
            assert!(spinning.await.expect_err("the task is aborted").is_cancelled());
        });
    }

    #[test]
    fn no_wake_up_is_lost_in_a_ring_of_futures() {
        run(async {
            let (first, mut receiver) = mpsc::channel(1);
            for _ in 0..20 {
                let (sender, next) = mpsc::channel(1);
                let mut previous = std::mem::replace(&mut receiver, next);
                tokio::spawn(chained(async move {
                    while let Some(number) = previous.recv().await {
                        sender.send(number).await.expect("the next future receives");
                    }
                }));
            }
            tokio::spawn(chained(async move {
                for number in 0..5_000 {
                    first.send(number).await.expect("the first future receives");
                }
            }));
            for number in 0..5_000 {
                assert_eq!(receiver.recv().await, Some(number));
            }
        });
    }
}
