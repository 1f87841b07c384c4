//! Runs all simulated processes on the calling thread.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::{Builder, Runtime};
use tokio::task::{AbortHandle, JoinHandle};

use super::{Host, World, machine, now, time, traps};
use crate::system_calls::advance_to;

/// The longest time between two turns of a process. Tokio does not expose the deadlines of its own timers, so those
/// fire up to this much late.
const TICK: Duration = Duration::from_millis(100);

static RUNNING: Mutex<Option<Arc<Host>>> = Mutex::new(None);

/// Returns the host whose process is running now.
pub(crate) fn running_host() -> Option<Arc<Host>> {
    RUNNING.lock().clone()
}

/// A simulated process. All its tasks end when its main task ends.
pub(crate) struct Process {
    host: Arc<Host>,
    runtime: Mutex<Option<Runtime>>,
    main: AbortHandle,
    idle: Arc<Mutex<Idle>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    is_killed: bool,
    last_turn: Duration,
}

/// Reports to [`Process::take_turn`] that the runtime has no task left to run.
#[derive(Default)]
struct Idle {
    is_idle: bool,
    waker: Option<Waker>,
}

impl Process {
    /// Ends the process before any more of its code runs, as SIGKILL does.
    pub(crate) fn kill(&self) {
        self.state.lock().is_killed = true;
    }

    /// Returns the number of the process's tasks. Only another process may call this.
    pub(crate) fn tasks(&self) -> usize {
        self.runtime.lock().as_ref().map_or(0, |runtime| runtime.metrics().num_alive_tasks())
    }

    fn has_ended(&self) -> bool {
        self.state.lock().is_killed || self.main.is_finished()
    }

    /// Runs the process's tasks until all of them wait. Returns false if there was nothing to do.
    fn take_turn(&self) -> bool {
        let runtime = self.runtime.lock();
        let Some(runtime) = runtime.as_ref().filter(|_| *self.host.paused_until.lock() <= now()) else {
            return false;
        };
        let is_tick = now() >= self.state.lock().last_turn + TICK;
        if !is_tick && runtime.metrics().global_queue_depth() == 0 {
            return false;
        }
        *RUNNING.lock() = Some(Arc::clone(&self.host));
        runtime.block_on(async {
            // Yielding makes the runtime fire its own timers.
            tokio::task::yield_now().await;
            self.idle.lock().is_idle = false;
            poll_fn(|context| {
                let mut idle = self.idle.lock();
                idle.waker = Some(context.waker().clone());
                if idle.is_idle { Poll::Ready(()) } else { Poll::Pending }
            })
            .await;
        });
        self.state.lock().last_turn = now();
        true
    }
}

impl World {
    /// Starts a process on `host`. The handle yields an error if the process was killed.
    pub(crate) fn spawn<T: Send + 'static>(
        &self,
        host: &Arc<Host>,
        main: impl Future<Output = T> + Send + 'static,
    ) -> (Arc<Process>, JoinHandle<T>) {
        let idle = Arc::new(Mutex::new(Idle::default()));
        let reported = Arc::clone(&idle);
        let report_idle = move || {
            let mut idle = reported.lock();
            idle.is_idle = true;
            if let Some(waker) = idle.waker.take() {
                waker.wake();
            }
        };
        let runtime = Builder::new_current_thread().enable_time().on_thread_park(report_idle).build();
        let runtime = runtime.expect("a runtime without IO needs nothing from the system");
        let handle = runtime.spawn(main);
        let process = Arc::new(Process {
            host: Arc::clone(host),
            runtime: Mutex::new(Some(runtime)),
            main: handle.abort_handle(),
            idle,
            state: Mutex::default(),
        });
        self.processes.lock().push(Arc::clone(&process));
        (process, handle)
    }
}

/// Runs the world until `main` has finished.
pub(crate) fn run(world: &Arc<World>, host: &Arc<Host>, main: impl Future<Output = ()> + Send + 'static) {
    machine::install(world);
    traps::install(world);
    let (main, _handle) = world.spawn(host, main);
    while !main.has_ended() {
        let processes = world.processes.lock().clone();
        let mut has_run = false;
        for process in processes {
            if process.has_ended() {
                world.processes.lock().retain(|other| !Arc::ptr_eq(other, &process));
                let runtime = process.runtime.lock().take();
                drop(runtime);
                has_run = true;
            } else {
                has_run |= process.take_turn();
            }
        }
        if !has_run {
            advance_to(
                time::next_deadline().unwrap_or(Duration::MAX).clamp(now() + world.step_min, now() + TICK),
            );
            time::wake_due_timers();
        }
    }
}
