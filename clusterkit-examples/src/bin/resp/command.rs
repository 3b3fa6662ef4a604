//! The table of commands, and the parsing of those with keys. Errors have Valkey's words, because clients compare them.

use bytes::Bytes;
use resp_rs::cluster::hash_slot;

use super::protocol::{Reply, shown};
use super::state::{Command, Query, integer, invalid_expiry};

/// What `COMMAND` tells clients about a command, so that they can find its keys.
pub(super) struct Spec {
    pub(super) name: &'static str,
    /// The number of words, with the name. A negative one is a minimum.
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
    Spec::new("wait", 3, Keys::None),
    Spec::new("ping", -1, Keys::None),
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
            return Err(Reply::Error(
                "CROSSSLOT Keys in request don't hash to the same slot".into(),
            ));
        }
        Ok(first)
    }

    /// Parses a command with keys.
    pub(super) fn parse(&self, arguments: &[Bytes]) -> Result<Command, Reply> {
        Ok(match (self.name, arguments) {
            ("get", [key]) => Command::Query(Query::Get(key.clone())),
            ("ttl", [key]) => Command::Query(Query::Ttl(key.clone())),
            ("mget", keys) => Command::Query(Query::GetAll(keys.to_vec())),
            ("exists", keys) => Command::Query(Query::Exists(keys.to_vec())),
            ("set", [key, value]) => Command::Set(key.clone(), value.clone()),
            ("set", [key, value, options @ ..]) => set_with(key.clone(), value.clone(), options)?,
            ("mset", pairs) if pairs.len().is_multiple_of(2) => {
                Command::SetAll(pairs.as_chunks().0.to_vec())
            }
            ("del", keys) => Command::Delete(keys.to_vec()),
            ("incr", [key]) => Command::Add(key.clone(), 1),
            ("incrby", [key, amount]) => Command::Add(key.clone(), integer(amount)?),
            ("expire", [key, seconds]) => Command::Expire {
                key: key.clone(),
                ttl_ms: integer(seconds)?
                    .checked_mul(1_000)
                    .ok_or_else(|| invalid_expiry("expire"))?,
            },
            ("expire", [_, _, option, ..]) => return Err(self.unsupported(option)),
            _ => return Err(self.wrong_arity()),
        })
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
            let (name, arity) = (Reply::text(spec.name), Reply::Integer(spec.arity.into()));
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

fn set_with(key: Bytes, value: Bytes, options: &[Bytes]) -> Result<Command, Reply> {
    let (mut if_exists, mut ttl, mut options) = (None, None, options.iter());
    while let Some(option) = options.next() {
        let is_valid = match &option.to_ascii_lowercase()[..] {
            b"nx" => if_exists.replace(false) != Some(true),
            b"xx" => if_exists.replace(true) != Some(false),
            name @ (b"ex" | b"px") => options.next().is_some_and(|amount| {
                let unit_ms = if name == b"ex" { 1_000 } else { 1 };
                ttl.replace((amount, unit_ms))
                    .is_none_or(|(_, earlier)| earlier == unit_ms)
            }),
            _ => {
                return Err(Reply::error(format!(
                    "the option of 'set' is '{}', must be NX, XX, EX or PX",
                    shown(option)
                )));
            }
        };
        if !is_valid {
            return Err(Reply::error("syntax error"));
        }
    }
    let ttl_ms = ttl.map(|(amount, unit_ms)| {
        let ttl_ms = integer(amount)?.checked_mul(unit_ms);
        ttl_ms
            .filter(|ms| *ms > 0)
            .ok_or_else(|| invalid_expiry("set"))
    });
    Ok(Command::SetWith {
        key,
        value,
        if_exists,
        ttl_ms: ttl_ms.transpose()?,
    })
}
