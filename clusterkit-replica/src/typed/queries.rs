//! Runs a batch of queries as one read of the engine, or as several while their answers wait to be
//! sent.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clusterkit_http::calls::{CallRefusal, CallRequest};

use super::handler::{Kind, catching, refusal};
use super::server::{Batch, Known};
use crate::engine::reads::Fresh;

impl Batch {
    pub(super) async fn run_queries(self, requests: Vec<CallRequest>, max_age: Option<Duration>) {
        let known = Vec::from_iter(
            requests
                .into_iter()
                .filter_map(|request| self.resolve(request, false)),
        );
        // A thread of the blocking pool may need both the batch and its requests.
        let shared = Arc::new((self, known));
        let (batch, known) = &*shared;
        let mut done = 0;
        let fresh = max_age.map_or(Fresh::Latest, Fresh::Within);
        while done < known.len() {
            let lent = Arc::clone(&shared);
            let view = move || Ok(lent.0.answer(&lent.1[done..]));
            let answers = match batch
                .engine
                .read_blocking(batch.partition, fresh, view)
                .await
            {
                Ok(answers) => answers,
                Err(error) => {
                    let refusal = refusal(&error);
                    return known[done..]
                        .iter()
                        .for_each(|known| batch.refuse(known, &refusal));
                }
            };
            let load = batch.place().node.load();
            let ended = batch.engine.host().now();
            load.add_batched(
                batch.partition,
                answers.len().saturating_sub(1),
                max_age.is_some(),
            );
            for answer in answers {
                batch.reply(&known[done], &[answer], ended);
                done += 1;
            }
            if done < known.len() {
                Box::pin(batch.replies.wait_for_room()).await;
            }
        }
    }

    /// Runs `queries` in order, and stops when the connection has no room for more answers.
    fn answer(&self, queries: &[Known]) -> Vec<Result<Bytes, CallRefusal>> {
        let mut answers = Vec::with_capacity(queries.len());
        let mut room = self.replies.room();
        for known in queries {
            if room == 0 {
                break;
            }
            let Kind::Query(run) = &self.server.handler(known).kind else {
                unreachable!("the request was resolved as a query");
            };
            let (_, input) = known.request.calls().next().unwrap_or_default();
            let answer = catching(500, || run(self.place(), input));
            room = room.saturating_sub(answer.as_ref().map_or(0, Bytes::len));
            answers.push(answer);
        }
        answers
    }
}
