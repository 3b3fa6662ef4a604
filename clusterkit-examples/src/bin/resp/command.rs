//! The table of commands; `arguments` parses the commands that have keys. Errors use Valkey's
//! wording, because clients match on it.

use bytes::Bytes;
use resp_rs::cluster::hash_slot;

use super::protocol::{Reply, shown};

/// What `COMMAND` tells clients about a command, so that they can find its keys.
pub(super) struct Spec {
    pub(super) name: &'static str,
    /// The number of words, including the name. A negative value is a minimum.
    arity: i8,
    keys: Keys,
}

#[derive(Clone, Copy)]
enum Keys {
    None,
    First,
    /// The arguments are groups of this size, and each begins with a key.
    Every(u8),
}

const COMMANDS: &[Spec] = &[
    Spec::new("get", 2, Keys::First),
    Spec::new("set", -3, Keys::First),
    Spec::new("del", -2, Keys::Every(1)),
    Spec::new("exists", -2, Keys::Every(1)),
    Spec::new("incr", 2, Keys::First),
    Spec::new("incrby", 3, Keys::First),
    Spec::new("expire", -3, Keys::First),
    Spec::new("ttl", 2, Keys::First),
    Spec::new("mget", -2, Keys::Every(1)),
    Spec::new("mset", -3, Keys::Every(2)),
    Spec::new("msetnx", -3, Keys::Every(2)),
    Spec::new("setnx", 3, Keys::First),
    Spec::new("setex", 4, Keys::First),
    Spec::new("psetex", 4, Keys::First),
    Spec::new("getset", 3, Keys::First),
    Spec::new("getdel", 2, Keys::First),
    Spec::new("getex", -2, Keys::First),
    Spec::new("append", 3, Keys::First),
    Spec::new("strlen", 2, Keys::First),
    Spec::new("type", 2, Keys::First),
    Spec::new("decr", 2, Keys::First),
    Spec::new("decrby", 3, Keys::First),
    Spec::new("pexpire", -3, Keys::First),
    Spec::new("expireat", -3, Keys::First),
    Spec::new("pexpireat", -3, Keys::First),
    Spec::new("persist", 2, Keys::First),
    Spec::new("pttl", 2, Keys::First),
    Spec::new("unlink", -2, Keys::Every(1)),
    Spec::new("touch", -2, Keys::Every(1)),
    Spec::new("watch", -2, Keys::Every(1)),
    Spec::new("unwatch", 1, Keys::None),
    Spec::new("multi", 1, Keys::None),
    Spec::new("exec", 1, Keys::None),
    Spec::new("discard", 1, Keys::None),
    Spec::new("scan", -2, Keys::None),
    Spec::new("keys", 2, Keys::None),
    Spec::new("dbsize", 1, Keys::None),
    Spec::new("flushdb", -1, Keys::None),
    Spec::new("flushall", -1, Keys::None),
    Spec::new("wait", 3, Keys::None),
    Spec::new("ping", -1, Keys::None),
    Spec::new("echo", 2, Keys::None),
    Spec::new("select", 2, Keys::None),
    Spec::new("quit", -1, Keys::None),
    Spec::new("auth", -2, Keys::None),
    Spec::new("hello", -1, Keys::None),
    Spec::new("info", -1, Keys::None),
    Spec::new("client", -2, Keys::None),
    Spec::new("cluster", -2, Keys::None),
    Spec::new("command", -1, Keys::None),
    Spec::new("readonly", 1, Keys::None),
];

impl Spec {
    const fn new(name: &'static str, arity: i8, keys: Keys) -> Self {
        Self { name, arity, keys }
    }

    pub(super) fn find(words: &[Bytes]) -> Result<&'static Self, Reply> {
        let spec = COMMANDS.iter().find(|spec| is(&words[0], spec.name));
        let spec =
            spec.ok_or_else(|| Reply::error(format!("unknown command '{}'", shown(&words[0]))))?;
        let least = usize::from(spec.arity.unsigned_abs());
        if words.len() < least || (words.len() > least && spec.arity > 0) {
            return Err(spec.wrong_arity());
        }
        Ok(spec)
    }

    /// Returns the slot of the keys among `arguments`, if the command has any.
    pub(super) fn slot(&self, arguments: &[Bytes]) -> Result<Option<u16>, Reply> {
        let step = match self.keys {
            Keys::None => return Ok(None),
            Keys::First => arguments.len(),
            Keys::Every(step) => step.into(),
        };
        let mut slots = arguments.iter().step_by(step).map(|key| hash_slot(key));
        let first = slots.next();
        if slots.any(|slot| Some(slot) != first) {
            return Err(cross_slot());
        }
        Ok(first)
    }

    pub(super) fn wrong_arity(&self) -> Reply {
        Reply::error(format!(
            "wrong number of arguments for '{}' command",
            self.name
        ))
    }

    pub(super) fn unsupported(&self, argument: &[u8]) -> Reply {
        Reply::error(format!(
            "unknown subcommand or option '{}' of '{}'",
            shown(argument),
            self.name
        ))
    }

    /// Returns the reply to `COMMAND`.
    pub(super) fn describe_all() -> Reply {
        let describe = |spec: &Self| {
            let name = Reply::text(spec.name);
            let arity = Reply::Integer(spec.arity.into());
            let first_last_step = match spec.keys {
                Keys::None => [0, 0, 0],
                Keys::First => [1, 1, 1],
                Keys::Every(step) => [1, -1, step.into()],
            };
            // The lists of flags, categories, tips, key specifications and subcommands are empty.
            let mut fields = vec![name, arity, Reply::Array(Vec::new())];
            fields.extend(first_last_step.map(Reply::Integer));
            fields.extend(vec![Reply::Array(Vec::new()); 4]);
            Reply::Array(fields)
        };
        Reply::Array(COMMANDS.iter().map(describe).collect())
    }
}

pub(super) fn is(word: &[u8], keyword: &str) -> bool {
    word.eq_ignore_ascii_case(keyword.as_bytes())
}

pub(super) fn cross_slot() -> Reply {
    Reply::Error("CROSSSLOT Keys in request don't hash to the same slot".into())
}
