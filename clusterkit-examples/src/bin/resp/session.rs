//! [`Session`]: decides what a request means after the earlier ones of its connection, such as
//! `AUTH` and `MULTI`. `connection` carries out the resulting [`Action`].

use std::mem::{replace, take};
use std::sync::Arc;

use bytes::Bytes;

use super::arguments;
use super::command::{Spec, is};
use super::protocol::Reply;
use super::slots::Route;
use super::state::{Command, integer};
use super::store::Store;
use super::transaction::Transaction;

pub(super) struct Session {
    password: Option<PasswordCheck>,
    is_authenticated: bool,
    mode: Mode,
    /// Whether the client has sent `WATCH`. That command is rejected, but a client may send its
    /// transaction without reading the error. Such a transaction must not commit without the check
    /// that the client expects.
    expects_watch: bool,
}

/// Returns whether its argument is the password.
pub(super) type PasswordCheck = Arc<dyn Fn(&[u8]) -> bool + Send + Sync>;

enum Mode {
    Immediate,
    Queueing(Transaction),
    /// A transaction has failed. Its remaining commands are dropped, up to `EXEC` or `DISCARD`.
    Aborted,
}

pub(super) enum Action {
    Reply(Reply),
    Keyed(Route, Command),
    Commit(Transaction),
    Keyless(&'static Spec, Vec<Bytes>),
    Keyspace(&'static Spec, Vec<Bytes>),
    Quit,
}

impl Session {
    pub(super) fn new(password: Option<PasswordCheck>) -> Self {
        Self {
            is_authenticated: password.is_none(),
            password,
            mode: Mode::Immediate,
            expects_watch: false,
        }
    }

    pub(super) const fn is_authenticated(&self) -> bool {
        self.is_authenticated
    }

    /// Takes the next request, whose size is `bytes`. Every error aborts an open transaction.
    pub(super) fn accept(&mut self, store: &Store, words: Vec<Bytes>, bytes: u64) -> Action {
        self.interpret(store, words, bytes).unwrap_or_else(|error| {
            if let Mode::Queueing(_) = self.mode {
                self.mode = Mode::Aborted;
            }
            Action::Reply(error)
        })
    }

    fn interpret(&mut self, store: &Store, words: Vec<Bytes>, bytes: u64) -> Result<Action, Reply> {
        let spec = Spec::find(&words)?;
        if !self.is_authenticated && !matches!(spec.name, "auth" | "hello" | "quit") {
            return Err(unauthenticated());
        }
        match (spec.name, &words[1..]) {
            ("quit", _) => return Ok(Action::Quit),
            ("exec", _) => return self.exec(),
            ("discard", _) => self.discard()?,
            _ if !matches!(self.mode, Mode::Immediate) => {
                return self.queue(store, spec, words, bytes);
            }
            ("multi", _) => self.mode = Mode::Queueing(Transaction::default()),
            ("watch", _) => {
                self.expects_watch = true;
                return Err(Reply::error("WATCH is not supported"));
            }
            ("unwatch", _) => self.expects_watch = false,
            ("auth", [_]) if self.password.is_none() => {
                return Err(Reply::error(
                    "AUTH <password> called without any password configured for the default user. \
                     Are you sure your configuration is correct?",
                ));
            }
            ("auth", [password]) => self.authenticate(b"default", password)?,
            ("auth", [user, password]) => self.authenticate(user, password)?,
            ("auth", _) => return Err(Reply::error("syntax error")),
            ("hello", arguments) => {
                self.hello(spec, arguments)?;
                return Ok(Action::Keyless(spec, words));
            }
            _ => return classify(store, spec, words),
        }
        Ok(Action::Reply(Reply::OK))
    }

    fn queue(
        &mut self,
        store: &Store,
        spec: &'static Spec,
        words: Vec<Bytes>,
        bytes: u64,
    ) -> Result<Action, Reply> {
        match (classify(store, spec, words)?, &mut self.mode) {
            (Action::Keyed(route, command), Mode::Queueing(transaction)) => {
                transaction.add_command(route, command, bytes)?
            }
            (Action::Reply(reply), Mode::Queueing(transaction)) => {
                transaction.add_reply(reply, bytes)?
            }
            (Action::Keyed(..) | Action::Reply(_), Mode::Aborted) => {}
            _ => {
                return Err(Reply::error(format!(
                    "Command '{}' not allowed inside a transaction",
                    spec.name
                )));
            }
        }
        Ok(Action::Reply(Reply::Status("QUEUED")))
    }

    fn exec(&mut self) -> Result<Action, Reply> {
        if let Mode::Immediate = self.mode {
            return Err(Reply::error("EXEC without MULTI"));
        }
        let expects_watch = take(&mut self.expects_watch);
        let reason = match replace(&mut self.mode, Mode::Immediate) {
            _ if expects_watch => "WATCH is not supported",
            Mode::Queueing(transaction) => return Ok(Action::Commit(transaction)),
            Mode::Aborted | Mode::Immediate => "of previous errors",
        };
        Err(Reply::Error(format!(
            "EXECABORT Transaction discarded because {reason}."
        )))
    }

    fn discard(&mut self) -> Result<(), Reply> {
        if let Mode::Immediate = replace(&mut self.mode, Mode::Immediate) {
            return Err(Reply::error("DISCARD without MULTI"));
        }
        self.expects_watch = false;
        Ok(())
    }

    /// Checks the arguments of `HELLO`. The protocol changes later, when the earlier replies have
    /// been sent.
    fn hello(&mut self, spec: &Spec, arguments: &[Bytes]) -> Result<(), Reply> {
        let mut options = match arguments {
            [] => arguments,
            [version, options @ ..] if version == "2" || version == "3" => options,
            _ => return Err(Reply::Error("NOPROTO unsupported protocol version".into())),
        };
        let mut credentials = None;
        while let [option, values @ ..] = options {
            options = match values {
                [user, password, rest @ ..] if is(option, "auth") => {
                    credentials = Some((user, password));
                    rest
                }
                [_, rest @ ..] if is(option, "setname") => rest,
                _ => return Err(spec.unsupported(option)),
            };
        }
        match credentials {
            Some((user, password)) => self.authenticate(user, password),
            None if self.is_authenticated => Ok(()),
            None => Err(unauthenticated()),
        }
    }

    fn authenticate(&mut self, user: &[u8], password: &[u8]) -> Result<(), Reply> {
        let is_correct = self.password.as_ref().is_none_or(|check| check(password));
        if user != b"default" || !is_correct {
            return Err(Reply::Error(
                "WRONGPASS invalid username-password pair or user is disabled.".into(),
            ));
        }
        self.is_authenticated = true;
        Ok(())
    }
}

/// Returns the action for a request that does not change the session.
fn classify(store: &Store, spec: &'static Spec, words: Vec<Bytes>) -> Result<Action, Reply> {
    if spec.name != "watch"
        && let Some(slot) = spec.slot(&words[1..])?
    {
        let command = arguments::parse(spec, &words[1..])?;
        store.check_version(&command)?;
        let partition = store.cluster().partition(&words[1]);
        return Ok(Action::Keyed(Route { slot, partition }, command));
    }
    Ok(match (spec.name, &words[1..]) {
        ("ping", []) => Action::Reply(Reply::Status("PONG")),
        ("ping" | "echo", [message]) => Action::Reply(Reply::Bulk(message.clone())),
        ("select", [database]) if integer(database)? == 0 => Action::Reply(Reply::OK),
        ("select", _) => return Err(Reply::error("DB index is out of range")),
        ("scan" | "keys" | "dbsize" | "flushdb" | "flushall", _) => Action::Keyspace(spec, words),
        _ => Action::Keyless(spec, words),
    })
}

fn unauthenticated() -> Reply {
    Reply::Error("NOAUTH Authentication required.".into())
}
