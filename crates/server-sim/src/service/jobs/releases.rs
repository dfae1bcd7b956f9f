//! The job queue's releases. The second makes every kind of change, and two later ones forget an attribute.

use std::time::Duration;

use coracle::typed::{Connection, TypedError, TypedMachine, Watch};
use serde::{Serialize, de::DeserializeOwned};

use super::queue::{Job, Progress};

/// The calls that every release's client has.
pub(crate) trait AnyRelease: TypedMachine + Default + Serialize + DeserializeOwned {
    fn wait_for_job(
        connection: impl Connection<Machine = Self>,
        lease: Duration,
    ) -> impl Future<Output = Result<Job, TypedError>> + Send;

    fn finish_job(
        connection: impl Connection<Machine = Self>,
        job: Job,
    ) -> impl Future<Output = Result<bool, TypedError>> + Send;

    fn watch_progress(connection: impl Connection<Machine = Self>) -> Watch<Progress>;
}

/// Defines a module with a release that has these methods, and the common ones.
macro_rules! release {
    ($name:ident: $($methods:tt)*) => {
        pub(crate) mod $name {
            use std::{ops::Range, time::{Duration, SystemTime}};

            use coracle::typed::{ApplyContext, Connection, TypedError, Watch};

            use crate::service::jobs::{audit::Field, queue::{Job, Progress, Queue}};

            #[derive(Default, serde::Serialize, serde::Deserialize)]
            pub(crate) struct Jobs {
                queue: Queue,
            }

            #[coracle::machine(name = "jobs")]
            impl Jobs {
                $($methods)*

                #[wait(available)]
                pub fn take(&mut self, context: &mut ApplyContext, lease: Duration) -> Option<Job> {
                    self.queue.take(context, lease)
                }

                pub fn finish(&mut self, context: &mut ApplyContext, id: u64, token: u64) -> bool {
                    self.queue.finish(context, id, token)
                }

                pub fn set_alarms(
                    &mut self,
                    context: &mut ApplyContext,
                    count: u64,
                    delay: Duration,
                    sent_at: Duration,
                ) -> Range<u64> {
                    self.queue.set_alarms(context, count, delay, sent_at)
                }

                pub fn available(&self) -> usize {
                    self.queue.available()
                }

                pub fn output(&self, id: u64) -> Option<u64> {
                    self.queue.output(id)
                }

                pub fn progress(&self) -> Progress {
                    self.queue.progress()
                }

                /// Returns whether a job exists, so slowly that a command commits in the meantime.
                pub fn search(&self, id: u64, duration: Duration) -> bool {
                    std::thread::sleep(duration);
                    self.queue.contains(id)
                }

                #[timer(queue.leases)]
                fn requeue(&mut self, context: &mut ApplyContext, id: u64) {
                    self.queue.fire(context, Field::Leases, id);
                }

                #[timer(queue.finished)]
                fn forget(&mut self, context: &mut ApplyContext, id: u64) {
                    self.queue.fire(context, Field::Finished, id);
                }

                #[timer(queue.alarms)]
                fn ring(&mut self, context: &mut ApplyContext, key: u64) {
                    self.queue.fire(context, Field::Alarms, key);
                }
            }

            impl super::AnyRelease for Jobs {
                async fn wait_for_job(
                    connection: impl Connection<Machine = Jobs>,
                    lease: Duration,
                ) -> Result<Job, TypedError> {
                    JobsClient::new(connection).take(lease).wait().await
                }

                async fn finish_job(connection: impl Connection<Machine = Jobs>, job: Job) -> Result<bool, TypedError> {
                    JobsClient::new(connection).finish(job.id, job.token).await
                }

                fn watch_progress(connection: impl Connection<Machine = Jobs>) -> Watch<Progress> {
                    JobsClient::new(connection).progress().watch()
                }
            }
        }
    };
}

release! { first:
    pub fn add(&mut self, context: &mut ApplyContext, id: u64, is_last: bool) {
        self.queue.add(context, id, is_last, false);
    }

    pub fn cancel_alarm(&mut self, context: &mut ApplyContext, key: u64) {
        self.queue.cancel(context, Field::Alarms, key);
    }

    pub fn draw(&mut self, context: &mut ApplyContext) -> (u64, SystemTime) {
        self.queue.draw(context)
    }

    pub fn count(&self) -> usize {
        self.queue.progress().jobs
    }
}

/// Defines a release with the second one's changes, and these methods.
macro_rules! later_release {
    ($name:ident: $($methods:tt)*) => {
        release! { $name:
            $($methods)*

            #[since(2)]
            pub fn cancel_alarms(&mut self, context: &mut ApplyContext, keys: Range<u64>) {
                keys.for_each(|key| _ = self.queue.cancel(context, Field::Alarms, key));
            }

            #[retired]
            pub fn cancel_alarm(&mut self, context: &mut ApplyContext, key: u64) {
                self.queue.cancel(context, Field::Alarms, key);
            }

            #[name = "add"]
            pub fn submit(
                &mut self,
                context: &mut ApplyContext,
                #[name = "is_last"] stops_worker: bool,
                id: u64,
                #[since(2)] is_urgent: Option<bool>,
            ) {
                self.queue.add(context, id, stops_worker, is_urgent == Some(true));
            }

            pub fn count(&self, only_ready: bool) -> usize {
                if only_ready { self.queue.available() } else { self.queue.progress().jobs }
            }

            #[migrate(2)]
            fn convert(&mut self) {
                self.queue.migrations += 1;
            }
        }
    };
}

later_release! { second:
    pub fn draw(&mut self, context: &mut ApplyContext) -> (u64, SystemTime) {
        self.queue.draw(context)
    }
}

later_release! { unmarked_command:
    pub fn draw(&mut self, context: &mut ApplyContext) -> (u64, SystemTime) {
        self.queue.draw(context)
    }

    pub fn redraw(&mut self, context: &mut ApplyContext) {
        self.queue.draw(context);
    }
}

later_release! { unmarked_argument:
    pub fn draw(&mut self, context: &mut ApplyContext, redraws: Option<u8>) -> (u64, SystemTime) {
        (0..redraws.unwrap_or(0)).for_each(|_| _ = self.queue.draw(context));
        self.queue.draw(context)
    }
}
