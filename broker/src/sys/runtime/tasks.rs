//! Tasks of an executor.

use super::portable;
use super::threads::PanicExitGuard;
use crate::signal::TaskWaiters;
use glommio::TaskQueueHandle;
use std::cell::Cell;
use std::mem::DropGuard;
use std::rc::Rc;

/// The runtime on which tasks are spawned.
#[derive(Debug, Clone, Copy)]
pub(super) enum TaskSpawner {
    Glommio {
        /// The queue of low-priority tasks.
        low_priority: TaskQueueHandle,
    },
    Tokio,
}

/// A group of an executor's tasks, which its owner awaits at shutdown.
#[derive(Debug)]
pub(crate) struct TaskGroup {
    spawner: TaskSpawner,
    running: Cell<usize>,
    waiters: TaskWaiters,
}

impl TaskGroup {
    pub(super) fn new(spawner: TaskSpawner) -> TaskGroup {
        TaskGroup { spawner, running: Cell::new(0), waiters: TaskWaiters::default() }
    }

    /// Spawns a task in this group.
    pub(crate) fn spawn(self: &Rc<Self>, task: impl Future<Output = ()> + 'static) {
        match self.spawner {
            TaskSpawner::Glommio { .. } => drop(glommio::spawn_local(self.track(task)).detach()),
            TaskSpawner::Tokio => drop(tokio::task::spawn_local(exit_on_panic(self.track(task)))),
        }
    }

    /// Runs a task that gets a fifth of the time while others can run.
    pub(crate) fn spawn_low_priority(self: &Rc<Self>, task: impl Future<Output = ()> + 'static) {
        match self.spawner {
            TaskSpawner::Glommio { low_priority } => {
                let spawned = glommio::spawn_local_into(self.track(task), low_priority);
                spawned.expect("task queues live as long as their executor").detach();
            }
            TaskSpawner::Tokio => {
                let task = Box::pin(exit_on_panic(self.track(task)));
                drop(tokio::task::spawn_local(portable::LowPriorityTask {
                    task,
                    has_yielded: false,
                }));
            }
        }
    }

    fn track(
        self: &Rc<Self>,
        task: impl Future<Output = ()> + 'static,
    ) -> impl Future<Output = ()> + 'static {
        self.running.set(self.running.get() + 1);
        let running = DropGuard::new(Rc::clone(self), |group| {
            group.running.set(group.running.get() - 1);
            group.waiters.wake();
        });
        async move {
            let _running = running;
            task.await;
        }
    }

    /// Waits until all tasks of the group have finished.
    pub(crate) async fn join_all(&self) {
        self.waiters.wait_while(|| self.running.get() > 0).await;
    }

    /// Returns the number of running tasks.
    pub(crate) fn running(&self) -> usize {
        self.running.get()
    }
}

/// Exits the process if the task panics. tokio only ends the task that panics, and the executor
/// would continue without it.
async fn exit_on_panic(task: impl Future<Output = ()>) {
    let _ends_process = PanicExitGuard;
    task.await;
}
