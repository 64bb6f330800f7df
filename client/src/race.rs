//! Concurrent attempts, so that an unresponsive server does not hold up the others.

use crate::error::{Error, Result};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use std::time::Duration;

/// How long an attempt runs alone before the next one starts beside it, as RFC 8305 recommends.
pub(crate) const HEAD_START: Duration = Duration::from_millis(250);

/// Returns the result of the first attempt that succeeds, or all failures if none does. Each
/// attempt starts [`HEAD_START`] after the one before it, or at once if that one failed.
pub(crate) async fn first_success<F, T>(attempts: Vec<F>) -> Result<T, Vec<Error>>
where
    F: Future<Output = Result<T>>,
{
    let mut waiting = attempts.into_iter();
    let mut running = FuturesUnordered::new();
    running.extend(waiting.next());
    let mut failures = Vec::new();
    loop {
        tokio::select! {
            result = running.next() => match result {
                Some(Ok(found)) => return Ok(found),
                Some(Err(error)) => failures.push(error),
                None => return Err(failures),
            },
            () = tokio::time::sleep(HEAD_START), if waiting.len() > 0 => {}
        }
        running.extend(waiting.next());
    }
}

/// Runs tasks concurrently and passes each result to `on_result`. Once that has returned true, the
/// remaining tasks have only `grace` to finish, so that an unresponsive server does not hold up the
/// others. Returns whether all finished.
pub(crate) async fn join_with_grace<F: Future>(
    tasks: impl IntoIterator<Item = F>,
    grace: Duration,
    mut on_result: impl FnMut(F::Output) -> bool,
) -> bool {
    let mut running: FuturesUnordered<F> = tasks.into_iter().collect();
    while let Some(result) = running.next().await {
        if on_result(result) {
            let rest = async {
                while let Some(result) = running.next().await {
                    on_result(result);
                }
            };
            return tokio::time::timeout(grace, rest).await.is_ok();
        }
    }
    true
}

/// Joins the errors of several attempts into one.
pub(crate) fn combine_errors(mut failures: Vec<Error>) -> Option<Error> {
    let last = failures.pop()?;
    if failures.is_empty() {
        return Some(last);
    }
    let texts: Vec<String> =
        failures.iter().chain([&last]).map(Error::target_and_message).collect();
    let kind = last.kind();
    Some(Error::new(kind, last.operation(), texts.join("; ")).caused_by(last))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ErrorKind;
    use futures_util::future::{BoxFuture, FutureExt as _, pending, ready};

    fn failing_attempt() -> BoxFuture<'static, Result<u32>> {
        ready(Err(Error::new(ErrorKind::Unreachable, "connect", "refused"))).boxed()
    }

    #[tokio::test]
    async fn a_hanging_attempt_costs_its_head_start_and_a_failed_one_nothing() {
        assert_eq!(first_success(vec![failing_attempt(), ready(Ok(1)).boxed()]).await.unwrap(), 1);
        assert_eq!(first_success(vec![pending().boxed(), ready(Ok(2)).boxed()]).await.unwrap(), 2);
        let both = vec![ready(Ok(3)).boxed(), ready(Ok(4)).boxed()];
        assert_eq!(first_success(both).await.unwrap(), 3, "the second did not begin");
        let failures = first_success(vec![failing_attempt(), failing_attempt()]).await.unwrap_err();
        assert_eq!(combine_errors(failures).unwrap().kind(), ErrorKind::Unreachable);
        assert!(
            first_success(Vec::<BoxFuture<'_, Result<u32>>>::new()).await.unwrap_err().is_empty()
        );
    }

    #[tokio::test]
    async fn a_hanging_task_does_not_hold_up_the_others() {
        let mut taken = Vec::new();
        let tasks = [pending().boxed(), ready(1).boxed(), ready(2).boxed()];
        let have_all_ended = join_with_grace(tasks, Duration::from_millis(1), |number| {
            taken.push(number);
            true
        });
        assert!(!have_all_ended.await);
        assert_eq!(taken, [1, 2]);
        assert!(join_with_grace([ready(3)], Duration::from_millis(1), |_| false).await);
    }
}
