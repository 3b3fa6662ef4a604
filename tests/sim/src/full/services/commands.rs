//! Typed commands: concurrent increments and lists of them, each of which must be applied once, and
//! in the order of its list.

use std::collections::BTreeSet;
use std::time::Duration;

use clusterkit_client::typed::TypedCallError;
use clusterkit_examples::kv::calls::IncrementValue;
use clusterkit_sim::Rng;
use clusterkit_sim::internal::Verdict;
use futures_util::future::join_all;
use tokio::time::sleep;

use super::checks::Round;
use super::{Caller, REST};

type Results = Vec<Result<Option<i64>, TypedCallError>>;

impl Caller<'_> {
    /// Increments a counter in rounds. After an unknown outcome it continues with a new counter, so
    /// that the value is exactly known again.
    pub(super) async fn send_commands(&self, mut rng: Rng) {
        let mut counter = 0;
        let mut value = 0;
        loop {
            sleep(rng.duration(Duration::ZERO..=REST)).await;
            let key = format!("typed{counter}");
            let lists = (0..=rng.below(3)).map(|_| {
                let list = Vec::from_iter((0..=rng.below(3)).map(|_| IncrementValue(key.clone())));
                let pause = rng.duration(Duration::ZERO..=REST / 50);
                let client = &self.client;
                async move {
                    sleep(pause).await;
                    client.write_all(&list).await
                }
            });
            let lists = join_all(Vec::from_iter(lists)).await;
            let count = |is_counted: fn(&Result<_, TypedCallError>) -> bool| {
                let counted = lists.iter().flatten().filter(|result| is_counted(result));
                i64::try_from(counted.count()).unwrap_or(0)
            };
            let applied = count(Result::is_ok);
            let unknown = count(|result| {
                result
                    .as_ref()
                    .is_err_and(|error| !error.is_without_effect())
            });
            let verdict = check(&lists, value, value + applied + unknown);
            value += applied;
            if unknown > 0 || verdict.is_err() {
                counter += 1;
                value = 0;
            }
            if applied > 0 || verdict.is_err() {
                let ended_at = self.me.true_time();
                self.services.seen().rounds.push(Round {
                    ended_at,
                    key,
                    verdict,
                });
            }
        }
    }
}

/// Checks the answers of a round. The counter had the value `before` when the round began, and
/// cannot have exceeded `most`.
fn check(lists: &[Results], before: i64, most: i64) -> Verdict {
    let broken = |rule| Err((rule, format!("the answers after {before} are {lists:?}")));
    let mut seen = BTreeSet::new();
    for list in lists {
        let mut last = before;
        for result in list {
            match *result {
                Ok(Some(value)) if value > most => return broken("command-applied-twice"),
                Ok(Some(value)) if value <= before || !seen.insert(value) => {
                    return broken("command-lost");
                }
                Ok(Some(value)) if value < last => return broken("list-out-of-order"),
                Ok(Some(value)) => last = value,
                // A token may have expired, and a disk may be full.
                Err(TypedCallError::Refused {
                    status: 401 | 403 | 507,
                    ..
                }) => {}
                Ok(None) | Err(TypedCallError::Refused { .. }) => return broken("command-refused"),
                Err(_) => {}
            }
        }
    }
    Ok(())
}
