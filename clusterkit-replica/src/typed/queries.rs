//! Runs the queries of a turn. Those that must wait, are slow (`pace`), or whose store may block,
//! become one read of the engine for each partition.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clusterkit_http::calls::CallRefusal;
use futures_util::future::join_all;

use super::handler::{Kind, Query, catching, refusal};
use super::server::{Known, Turn, into_batches};
use crate::engine::reads::Fresh;

impl Turn {
    pub(super) async fn run_queries(self, queries: Vec<Known>, max_age: Option<Duration>) {
        let waiting = match max_age {
            None => self.answer_at_once(queries),
            Some(_) => queries,
        };
        if !waiting.is_empty() {
            let batches = into_batches(waiting).into_iter();
            join_all(batches.map(|batch| self.clone().run_batch(batch, max_age))).await;
        }
    }

    /// Answers the queries that need not wait, and returns the others.
    fn answer_at_once(&self, queries: Vec<Known>) -> Vec<Known> {
        let mut room = self.replies.room();
        let mut waiting = Vec::new();
        let reads = queries.into_iter().map(|known| {
            let is_quick = self.query(&known).pace.is_quick();
            (is_quick.then_some(known.request.partition), known)
        });
        self.engine.read_turn(
            reads,
            self.begun,
            |known| self.answer(known, &mut room),
            |known, answered| match answered {
                Some((answer, ended)) => {
                    let took = ended.saturating_since(self.begun);
                    self.query(&known).pace.record_turn(took);
                    self.reply(&known, &[answer], ended);
                }
                None => waiting.push(known),
            },
        );
        waiting
    }

    /// Runs the queries of one partition as one read of the engine, or as several while their
    /// answers wait to be sent.
    async fn run_batch(self, known: Vec<Known>, max_age: Option<Duration>) {
        let partition = known[0].request.partition;
        // A thread of the blocking pool may need both the turn and its requests.
        let shared = Arc::new((self, known));
        let (turn, known) = &*shared;
        let mut done = 0;
        let fresh = max_age.map_or(Fresh::Latest, Fresh::Within);
        while done < known.len() {
            let lent = Arc::clone(&shared);
            let view = move || Ok(lent.0.answer_all(&lent.1[done..]));
            let is_quick = |known: &Known| turn.query(known).pace.is_quick();
            let engine = &turn.engine;
            // A linearizable query gets here only if it is slow, or has had to wait already.
            let may_run_here = max_age.is_some()
                && known.iter().all(is_quick)
                && !engine.partitions().is_lent(partition);
            let answers = if may_run_here {
                engine.read_blocking(partition, fresh, view).await
            } else {
                engine.read_on_pool(partition, fresh, view).await
            };
            let answers = match answers {
                Ok(answers) => answers,
                Err(error) => {
                    let refusal = refusal(&error);
                    return known[done..]
                        .iter()
                        .for_each(|known| turn.refuse(known, &refusal));
                }
            };
            let load = turn.engine.host().node().load();
            let ended = turn.engine.host().now();
            load.add_batched(
                partition,
                answers.len().saturating_sub(1),
                max_age.is_some(),
            );
            for answer in answers {
                turn.reply(&known[done], &[answer], ended);
                done += 1;
            }
            if done < known.len() {
                Box::pin(turn.replies.wait_for_room()).await;
            }
        }
    }

    /// Runs `queries` in order, and stops when the connection has no room for more answers.
    fn answer_all(&self, queries: &[Known]) -> Vec<Result<Bytes, CallRefusal>> {
        let mut room = self.replies.room();
        let host = self.engine.host();
        let mut begun = host.now();
        let answers = queries.iter().map_while(|known| {
            let answer = self.answer(known, &mut room)?;
            let ended = host.now();
            let took = ended.saturating_since(std::mem::replace(&mut begun, ended));
            self.query(known).pace.record_run(took);
            Some(answer)
        });
        answers.collect()
    }

    fn query(&self, known: &Known) -> &Query {
        match &self.server.handler(known).kind {
            Kind::Query(query) => query,
            Kind::Command(_) => unreachable!("the request was resolved as a query"),
        }
    }

    /// Runs one query, unless there is no `room` for its answer.
    fn answer(&self, known: &Known, room: &mut usize) -> Option<Result<Bytes, CallRefusal>> {
        if *room == 0 {
            return None;
        }
        let run = &self.query(known).run;
        let (_, input) = known.request.calls().next().unwrap_or_default();
        let answer = catching(500, || run(self.place(known), input));
        *room = room.saturating_sub(answer.as_ref().map_or(0, Bytes::len));
        Some(answer)
    }
}
