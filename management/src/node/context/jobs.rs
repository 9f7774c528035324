//! The registry of a server's services: which run, and whether they fail.

use super::failure::is_permanent;
use crate::records::ClusterView;
use brickraft_brick::replica::BrickId;
use brickraft_driver::now;
use brickraft_management_protocol::internal::jobs::{JobError, JobStatus};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

/// A temporary error counts as lasting after so long, and so many attempts. An error is also outdated so long after its retry was due.
const LASTING: Duration = Duration::from_secs(60);
const LASTING_ATTEMPTS: u64 = 3;
/// The pause after a failure is at least this share of the time that the job has been failing, up to [`BACKOFF_MAX`].
const BACKOFF_DIVISOR: u32 = 20;
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// An error is cut there, so that the reports of a server with many bricks stay small.
const ERROR_CHARS_MAX: usize = 500;

/// What a service works on.
#[derive(Clone, Debug)]
pub enum Subject {
    Server,
    /// By its name.
    Volume(String),
    Brick(BrickId),
}

/// The latest attempts that have failed in a row.
struct Failures {
    text: String,
    is_permanent: bool,
    attempts: u64,
    first: Instant,
    last: Instant,
    /// `None` after a success. Later than this, the job is in a long attempt or has nothing to do.
    valid_until: Option<Instant>,
}

impl Failures {
    fn is_lasting(&self) -> bool {
        self.is_permanent || (self.attempts >= LASTING_ATTEMPTS && self.last - self.first >= LASTING)
    }

    fn state(&self, now: Instant) -> &'static str {
        match self.valid_until {
            Some(end) if now < end && self.is_lasting() => JobStatus::FAILING,
            Some(end) if now < end => JobStatus::RETRYING,
            _ => JobStatus::RUNNING,
        }
    }
}

/// A service's entry. The registry lists it until it is dropped.
pub struct Service {
    name: &'static str,
    subject: Subject,
    failures: Mutex<Option<Failures>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Service {
    pub fn succeeded(&self) {
        if let Some(failures) = &mut *lock(&self.failures)
            && failures.valid_until.take().is_some()
            && failures.is_lasting()
        {
            tracing::info!(job = self.name, subject = ?self.subject, "a background job works again");
        }
    }

    /// Returns the pause before the next attempt, which is at least `pause_min`.
    pub fn failed(&self, error: &anyhow::Error, pause_min: Duration) -> Duration {
        self.failed_at(now(), error, pause_min)
    }

    fn failed_at(&self, now: Instant, error: &anyhow::Error, pause_min: Duration) -> Duration {
        let mut failures = lock(&self.failures);
        let before = failures.take().filter(|before| before.valid_until.is_some());
        let (first, attempts) = before.as_ref().map_or((now, 1), |before| (before.first, before.attempts + 1));
        let pause = ((now - first) / BACKOFF_DIVISOR).min(BACKOFF_MAX).max(pause_min);
        let (text, valid_until) = (format!("{error:#}").chars().take(ERROR_CHARS_MAX).collect(), Some(now + pause + LASTING));
        let after = failures.insert(Failures { text, is_permanent: is_permanent(error), attempts, first, last: now, valid_until });
        if after.is_lasting() && !before.is_some_and(|before| before.is_lasting()) {
            tracing::warn!(job = self.name, subject = ?self.subject, "a background job keeps failing: {error:#}");
        } else {
            tracing::debug!(job = self.name, subject = ?self.subject, "a background job failed; retrying: {error:#}");
        }
        pause
    }

    /// Its error, if it keeps failing.
    pub fn lasting_error(&self) -> Option<JobError> {
        Some(self.status(now())).filter(JobStatus::is_failing)?.last_error
    }

    fn status(&self, now: Instant) -> JobStatus {
        let failures = lock(&self.failures);
        let last_error = failures.as_ref().map(|failures| JobError {
            text: failures.text.clone(),
            is_permanent: failures.is_permanent,
            age_s: Some(now.saturating_duration_since(failures.last).as_secs()),
            attempts: Some(failures.attempts),
        });
        let state = failures.as_ref().map_or(JobStatus::RUNNING, |failures| failures.state(now)).to_owned();
        JobStatus { name: self.name.to_owned(), is_service: true, state, last_error, ..JobStatus::default() }
    }
}

/// Its clones share their entries, also across threads.
#[derive(Clone, Default)]
pub struct Registry(Arc<Mutex<Vec<Weak<Service>>>>);

impl Registry {
    pub fn register(&self, name: &'static str, subject: Subject) -> Arc<Service> {
        let (service, mut all) = (Arc::new(Service { name, subject, failures: Mutex::default() }), lock(&self.0));
        if all.len() == all.capacity() {
            all.retain(|service| service.strong_count() > 0);
        }
        all.push(Arc::downgrade(&service));
        service
    }

    /// `view` gives the names of their bricks.
    pub fn list(&self, view: &ClusterView) -> Vec<JobStatus> {
        let (services, now) = (Vec::from_iter(lock(&self.0).iter().filter_map(Weak::upgrade)), now());
        let status = |service: Arc<Service>| {
            let (volume, brick) = match &service.subject {
                Subject::Server => (None, None),
                Subject::Volume(name) => (Some(name.clone()), None),
                Subject::Brick(id) => view.bricks.get(id).map(|brick| (brick.volume.clone(), brick.to_string())).unzip(),
            };
            JobStatus { volume, brick, ..service.status(now) }
        };
        services.into_iter().map(status).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::failure::Permanent;
    use super::*;
    use anyhow::anyhow;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_temporary_error_must_last_and_a_success_ends_it() {
        let (service, start) = (Registry::default().register("test", Subject::Server), now());
        let fail = |seconds| {
            let pause = service.failed_at(start + seconds * SECOND, &anyhow!("no leader"), SECOND);
            (pause.as_secs(), service.status(start + seconds * SECOND).state)
        };
        let expected = [(1, "retrying"), (1, "retrying"), (2, "retrying"), (3, "failing"), (5, "failing")];
        assert_eq!([0, 1, 59, 60, 1000].map(fail), expected.map(|(pause, state)| (pause, state.to_owned())));
        assert_eq!(service.status(start + 1066 * SECOND).state, "running", "no attempt has failed for long");
        service.succeeded();
        let after = service.status(start + 1001 * SECOND);
        assert_eq!((&*after.state, after.last_error.map(|error| (error.age_s, error.attempts))), ("running", Some((Some(1), Some(5)))));
        assert_eq!([1002, 2000].map(fail).map(|(_, state)| state), ["retrying", "retrying"]);
    }

    #[test]
    fn a_permanent_error_counts_at_once_while_the_service_exists() {
        let (registry, view) = (Registry::default(), ClusterView::default());
        let service = registry.register("test", Subject::Volume("v".into()));
        service.failed(&Permanent(anyhow!("bad key")).into(), SECOND);
        assert_eq!(service.lasting_error().map(|error| (error.text, error.is_permanent)), Some(("bad key".into(), true)));
        assert!(matches!(&registry.list(&view)[..], [job] if job.is_failing() && job.subject() == "v"));
        drop(service);
        assert_eq!(registry.list(&view), []);
    }
}
