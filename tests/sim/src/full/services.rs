//! The clients of `kv`'s typed commands, request ids, timers, change feed and locks.
//! `services::checks` verifies what they have seen.

mod checks;
mod commands;
mod ending;
mod waiters;

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clusterkit_client::{Client, HttpSource, HttpSourceTimeouts};
use clusterkit_http::client::{ClientLimits, HttpClient, HttpError, HttpRequest, ServerEvent};
use clusterkit_http::headers::IDEMPOTENCY_KEY;
use clusterkit_sim::internal::Cause;
use clusterkit_sim::{Checker, Rng, SimClient, Violation};
use futures_util::future::{OptionFuture, join_all};
use serde_json::Value;
use tokio::time::{sleep, timeout};

use self::checks::{Event, Hold, Increment, Seen};

const COUNTERS: [&str; 2] = ["s-count0", "s-count1"];
const LOCK: &str = "lock";
const TIMERS: [&str; 2] = ["s-timer0", "s-timer1"];

/// How many keys of one partition expire together.
const BATCH_KEYS: usize = 4;

const CALL_LIMIT: Duration = Duration::from_secs(2);
const ATTEMPT_LIMIT: Duration = Duration::from_millis(500);
pub(super) const LOCK_TTL: Duration = Duration::from_millis(600);

/// The longest pause between two calls of a client.
const REST: Duration = Duration::from_millis(150);

/// How long the feed may take to reach its end after the last fault.
const CATCH_UP_MAX: Duration = Duration::from_secs(15);

#[derive(Debug)]
pub(super) struct Services {
    /// Whether the history of the feed has room for the whole run.
    keeps_all: bool,
    has_typed_calls: bool,
    seen: Mutex<Seen>,
}

struct Caller<'a> {
    services: &'a Services,
    me: &'a SimClient,
    client: Client,
    http: HttpClient,
}

impl Services {
    pub(super) fn new(keeps_all: bool, has_typed_calls: bool) -> Self {
        let seen = Mutex::default();
        Self {
            keeps_all,
            has_typed_calls,
            seen,
        }
    }

    fn seen(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn connect<'a>(&'a self, me: &'a SimClient) -> Caller<'a> {
        loop {
            let source = HttpSource::over(me.network(), HttpSourceTimeouts::default());
            let builder = Client::builder(me.seeds().iter().map(String::as_str)).source(source);
            let builder = builder.attempt_timeout(ATTEMPT_LIMIT);
            if let Ok(client) = builder.call_deadline(CALL_LIMIT).connect().await {
                return Caller {
                    services: self,
                    me,
                    client,
                    http: HttpClient::over(me.network(), ClientLimits::default()),
                };
            }
            sleep(REST).await;
        }
    }

    /// Runs all clients until the run closes.
    pub(super) async fn run(&self, mut me: SimClient) {
        let rng = me.rng().split("services");
        let calling = async {
            let caller = self.connect(&me).await;
            let rng = |name| rng.split(name);
            tokio::join!(
                biased;
                caller.count(rng("count")),
                caller.set_timers(rng("timers")),
                caller.set_batches(rng("batches")),
                caller.subscribe(0, rng("first subscriber")),
                caller.subscribe(1, rng("second subscriber")),
                caller.contend(rng("first holder")),
                caller.contend(rng("second holder")),
                OptionFuture::from(
                    self.has_typed_calls.then(|| caller.send_commands(rng("commands")))),
            );
        };
        let closing = async {
            while !me.is_closing() {
                sleep(REST).await;
            }
        };
        tokio::select! {
            biased;
            () = closing => {}
            () = Box::pin(calling) => {}
        }
    }

    /// Checks what the clients have seen. Only the guarantees of locks still hold after
    /// `restored_at`.
    pub(super) fn check_history(
        &self,
        me: &SimClient,
        restored_at: Option<Duration>,
    ) -> Result<(), Violation> {
        let violation = |(rule, detail)| Violation::new(rule, detail, me.true_time());
        let mut seen = self.seen();
        if let Some(restored_at) = restored_at {
            seen.forget_from(restored_at);
            Cause::Restore.skips(&[
                Checker::RequestIds,
                Checker::TypedCommands,
                Checker::FeedOrder,
                Checker::CursorsLast,
                Checker::Timestamps,
                Checker::TimersAreExact,
            ]);
        }
        seen.check_locks(me, LOCK).map_err(violation)?;
        for key in COUNTERS {
            seen.check_increments(me, key).map_err(violation)?;
        }
        for round in &seen.rounds {
            let judged = me.judge(
                Checker::TypedCommands,
                me.partition(&round.key),
                round.verdict.clone(),
            );
            judged.map_err(violation)?;
        }
        seen.check_feeds(me).map_err(violation)?;
        if self.keeps_all {
            seen.check_cursors(me).map_err(violation)?;
        }
        Ok(())
    }

    /// Checks the services of the recovered cluster.
    pub(super) async fn check_end(
        &self,
        me: &SimClient,
        is_restored: bool,
    ) -> Result<(), Violation> {
        let end = Box::pin(self.connect(me).await.finish(is_restored)).await;
        if !is_restored {
            // The last calls have added to the history, and a violation in the history names its
            // cause more exactly than one in the final state.
            self.check_history(me, None)?;
        }
        end.map_err(|(rule, detail)| Violation::new(rule, detail, me.true_time()))
    }
}

impl Caller<'_> {
    /// Returns the JSON of the response, if the write was acknowledged.
    async fn write(&self, key: &str, request: HttpRequest) -> Option<Value> {
        let call = self.client.call(key.as_bytes()).deduplicated();
        let sent = call.send_http(&self.http, request.timeout(ATTEMPT_LIMIT));
        serde_json::from_slice(sent.await.ok()?.body()).ok()
    }

    /// Sends the increment `number` once more.
    async fn increment(&self, number: usize) {
        let key = self.services.seen().increments[number].key;
        let request = HttpRequest::post(format!("/kv/incr?key={key}"));
        let request = request.header(IDEMPOTENCY_KEY, format!("increment-{number}"));
        let value = self.write(key, request).await;
        let answer =
            value.and_then(|response| Some((self.me.true_time(), response["value"].as_u64()?)));
        let mut seen = self.services.seen();
        seen.increments[number].answers.extend(answer);
    }

    /// Sends new increments, some of them twice at the same time, and repeats earlier increments.
    async fn count(&self, mut rng: Rng) {
        loop {
            sleep(rng.duration(Duration::ZERO..=REST)).await;
            let number = self.services.seen().increments.len();
            if number > 0 && rng.chance(300) {
                self.increment(rng.index(number)).await;
                continue;
            }
            let key = COUNTERS[rng.index(COUNTERS.len())];
            let answers = Vec::new();
            let increment = Increment { key, answers };
            self.services.seen().increments.push(increment);
            if rng.chance(300) {
                tokio::join!(biased; self.increment(number), self.increment(number));
            } else {
                self.increment(number).await
            }
        }
    }

    /// Sets keys that expire, and often sets a key again at the moment at which it expires.
    async fn set_timers(&self, mut rng: Rng) {
        loop {
            let key = TIMERS[rng.index(TIMERS.len())];
            let ttl_ms = rng.within(20..=400);
            let pause = if rng.chance(600) {
                Duration::from_millis(ttl_ms - rng.below(8))
            } else {
                rng.duration(Duration::ZERO..=REST * 4)
            };
            tokio::join!(biased; self.set_expiring(key, ttl_ms), sleep(pause));
        }
    }

    /// Sets keys that expire in one batch, and one of them again at about that moment.
    async fn set_batches(&self, mut rng: Rng) {
        let topology = self.client.topology();
        let partition = |key: &str| topology.partition(key.as_bytes());
        let keys = (0..u32::MAX).map(|number| format!("s-batch{number}"));
        let keys = keys.filter(|key| partition(key) == partition(TIMERS[0]));
        let keys: Vec<_> = keys.take(BATCH_KEYS).collect();
        loop {
            sleep(rng.duration(REST..=REST * 20)).await;
            let ttl_ms = rng.within(20..=400);
            join_all(keys.iter().map(|key| self.set_expiring(key, ttl_ms))).await;
            sleep(Duration::from_millis(ttl_ms - rng.below(8))).await;
            self.set_expiring(&keys[rng.index(BATCH_KEYS)], ttl_ms)
                .await;
        }
    }

    /// Sets `key` with a time to live, which is also stored as the value.
    async fn set_expiring(&self, key: &str, ttl_ms: u64) {
        let request = HttpRequest::post(format!("/kv/set?key={key}&ttl_ms={ttl_ms}"));
        let written = self.write(key, request.body(ttl_ms.to_string())).await;
        let position = written.and_then(|response| checks::position(&response));
        let acknowledged = position.map(|position| (self.me.true_time(), position));
        self.services.seen().acknowledged.extend(acknowledged);
    }

    /// Follows the feed through one node after the other, with pauses in between.
    async fn subscribe(&self, subscriber: usize, mut rng: Rng) {
        loop {
            sleep(rng.duration(Duration::ZERO..=REST * 6)).await;
            let limit = rng.duration(REST..=REST * 20);
            let _ = timeout(limit, self.follow(subscriber, rng.index(1_000))).await;
        }
    }

    /// Continues the last subscription of `subscriber`, until its stream ends.
    async fn follow(&self, subscriber: usize, node: usize) {
        let topology = self.client.topology();
        let Some(node) = topology.nodes().iter().cycle().nth(node) else {
            return;
        };
        let last_id = self
            .services
            .seen()
            .subscription(subscriber)
            .last_id
            .clone()
            .unwrap_or_default();
        // The second subscriber acts like a web page, which also resumes from the ids that are sent
        // between events.
        let request = match subscriber {
            0 => HttpRequest::get("/kv/watch?prefix=s-").header("last-event-id", last_id),
            _ => HttpRequest::get(format!("/kv/watch?prefix=s-&cursor={last_id}")),
        };
        let request = request.timeout(CALL_LIMIT);
        match self.http.events(&node.address, request, CATCH_UP_MAX).await {
            Ok(mut events) => {
                while let Ok(Some(ServerEvent { kind, id, data, .. })) = events.next().await {
                    let mut seen = self.services.seen();
                    if kind == "reset" && data.contains("expired") {
                        seen.subscription(subscriber).expired_at = Some(self.me.true_time());
                    }
                    let subscription = seen.subscription(subscriber);
                    subscription.last_id = id;
                    if kind.is_empty() {
                        let event = Event::read(self.me.true_time(), &data);
                        subscription.events.push(event);
                    }
                }
            }
            Err(HttpError::Status { status: 410, .. }) => {
                let mut seen = self.services.seen();
                seen.subscription(subscriber).expired_at = Some(self.me.true_time());
            }
            Err(_) => {}
        }
    }

    /// Acquires the lock again and again, and holds it for up to twice its time to live.
    async fn contend(&self, mut rng: Rng) {
        loop {
            sleep(rng.duration(Duration::ZERO..=REST)).await;
            let lock = self.client.lock(LOCK).ttl(LOCK_TTL);
            let guard = lock.acquire(&self.http).await.ok();
            let Some(guard) = guard.filter(|guard| guard.is_held()) else {
                continue;
            };
            let since = self.me.true_time();
            let _ = timeout(rng.duration(Duration::ZERO..=LOCK_TTL * 2), guard.lost()).await;
            let token = guard.token();
            let until = self.me.true_time();
            self.services.seen().holds.push(Hold {
                since,
                until,
                token,
            });
            guard.release().await;
        }
    }
}
