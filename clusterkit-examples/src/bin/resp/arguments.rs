//! Parses the arguments of a command with keys into a [`Command`] for `state`. If a command of
//! state version 0 has the same effect, that command is preferred, because it also works during a
//! rolling upgrade.

use bytes::Bytes;

use super::command::{Spec, is};
use super::expiry::{Condition, Expiry, invalid_expiry};
use super::protocol::Reply;
use super::state::{Command, Query, integer};

/// [`Spec::find`] has checked the number of `arguments`.
pub(super) fn parse(spec: &Spec, arguments: &[Bytes]) -> Result<Command, Reply> {
    let key = arguments[0].clone();
    let pairs = || match arguments.as_chunks() {
        (pairs, []) => Ok(pairs.to_vec()),
        _ => Err(spec.wrong_arity()),
    };
    Ok(match (spec.name, &arguments[1..]) {
        ("get", []) => Command::Query(Query::Get(key)),
        ("ttl", []) => Command::Query(Query::Ttl(key)),
        ("pttl", []) => Command::Query(Query::TtlMillis(key)),
        ("strlen", []) => Command::Query(Query::Length(key)),
        ("type", []) => Command::Query(Query::Type(key)),
        ("mget", _) => Command::Query(Query::GetAll(arguments.to_vec())),
        ("exists" | "touch", _) => Command::Query(Query::Exists(arguments.to_vec())),
        ("set", [value]) => Command::Set(key, value.clone()),
        ("set", [value, options @ ..]) => set(spec, key, value, options)?,
        ("setex", [ttl, value]) => set(spec, key, value, &["ex".into(), ttl.clone()])?,
        ("psetex", [ttl, value]) => set(spec, key, value, &["px".into(), ttl.clone()])?,
        ("getset", [value]) => set(spec, key, value, &["get".into()])?,
        ("mset", _) => Command::SetAll(pairs()?),
        ("setnx" | "msetnx", _) => Command::SetAllIfAbsent(pairs()?),
        ("append", [suffix]) => Command::Append(key, suffix.clone()),
        ("del" | "unlink", _) => Command::Delete(arguments.to_vec()),
        ("getdel", []) => Command::GetAndDelete(key),
        ("getex", options) => {
            let expiry = Options::parse(spec, options)?.expiry;
            Command::GetAndExpire(key, expiry.unwrap_or(Expiry::Keep))
        }
        ("incr", []) => Command::Add(key, 1),
        ("decr", []) => Command::Add(key, -1),
        ("incrby", [amount]) => Command::Add(key, integer(amount)?),
        ("decrby", [amount]) => match integer(amount)?.checked_neg() {
            Some(amount) => Command::Add(key, amount),
            None => return Err(Reply::error("decrement would overflow")),
        },
        ("expire" | "pexpire" | "expireat" | "pexpireat", [time, options @ ..]) => {
            let conditions = conditions(spec, options)?;
            match expiry(spec, spec.name.as_bytes(), integer(time)?)? {
                Expiry::After(ttl_ms) if conditions.is_empty() => Command::Expire { key, ttl_ms },
                expiry => Command::ExpireIf(key, expiry, conditions),
            }
        }
        ("persist", []) => Command::ExpireIf(key, Expiry::Never, vec![Condition::Volatile]),
        _ => return Err(spec.wrong_arity()),
    })
}

fn set(spec: &Spec, key: Bytes, value: &Bytes, options: &[Bytes]) -> Result<Command, Reply> {
    let options = Options::parse(spec, options)?;
    let value = value.clone();
    let if_exists = options.if_exists;
    let ttl_ms = match (options.expiry.unwrap_or(Expiry::Never), options.returns_old) {
        (Expiry::Never, false) => None,
        (Expiry::After(ttl_ms), false) => Some(ttl_ms),
        (expiry, returns_old) => {
            return Ok(Command::Replace {
                key,
                value,
                if_exists,
                expiry,
                returns_old,
            });
        }
    };
    Ok(Command::SetWith {
        key,
        value,
        if_exists,
        ttl_ms,
    })
}

/// The options of `SET` and `GETEX`.
#[derive(Default)]
struct Options {
    if_exists: Option<bool>,
    returns_old: bool,
    expiry: Option<Expiry>,
}

impl Options {
    fn parse(spec: &Spec, words: &[Bytes]) -> Result<Self, Reply> {
        let mut options = Self::default();
        let mut words = words.iter();
        let mut lifetime = None;
        let mut time = None;
        let is_set = spec.name != "getex";
        while let Some(word) = words.next() {
            let name = word.to_ascii_lowercase();
            // An option may be repeated, but not contradicted.
            let mut choose_lifetime = || *lifetime.get_or_insert_with(|| name.clone()) == name;
            let is_valid = match &name[..] {
                b"nx" => is_set && options.if_exists.replace(false) != Some(true),
                b"xx" => is_set && options.if_exists.replace(true) != Some(false),
                b"get" => {
                    options.returns_old = true;
                    is_set
                }
                b"keepttl" => is_set && choose_lifetime(),
                b"persist" => !is_set && choose_lifetime(),
                b"ex" | b"px" | b"exat" | b"pxat" => {
                    time = words.next();
                    time.is_some() && choose_lifetime()
                }
                _ => return Err(spec.unsupported(word)),
            };
            if !is_valid {
                return Err(Reply::error("syntax error"));
            }
        }
        options.expiry = match (lifetime, time.map(|time| integer(time)).transpose()?) {
            (None, _) => None,
            (Some(_), Some(..=0)) => return Err(invalid_expiry(spec.name)),
            (Some(name), Some(time)) => Some(expiry(spec, &name, time)?),
            (Some(name), None) if is(&name, "keepttl") => Some(Expiry::Keep),
            (Some(_), None) => Some(Expiry::Never),
        };
        Ok(options)
    }
}

/// Interprets `time` by the `name` of its command or option: `p...` has milliseconds, and `...at`
/// is absolute.
fn expiry(spec: &Spec, name: &[u8], time: i64) -> Result<Expiry, Reply> {
    let unit_ms = if name.starts_with(b"p") { 1 } else { 1_000 };
    match time.checked_mul(unit_ms) {
        Some(ms) if name.ends_with(b"at") => Ok(Expiry::At(ms)),
        Some(ms) => Ok(Expiry::After(ms)),
        None => Err(invalid_expiry(spec.name)),
    }
}

fn conditions(spec: &Spec, options: &[Bytes]) -> Result<Vec<Condition>, Reply> {
    use Condition::{Earlier, Later, Persistent, Volatile};
    let parse = |option: &Bytes| match &option.to_ascii_lowercase()[..] {
        b"nx" => Ok(Persistent),
        b"xx" => Ok(Volatile),
        b"gt" => Ok(Later),
        b"lt" => Ok(Earlier),
        _ => Err(spec.unsupported(option)),
    };
    let conditions: Vec<_> = options.iter().map(parse).collect::<Result<_, _>>()?;
    let has = |condition| conditions.contains(&condition);
    let conflict = if has(Persistent) && (has(Volatile) || has(Later) || has(Earlier)) {
        "NX and XX, GT or LT"
    } else if has(Later) && has(Earlier) {
        "GT and LT"
    } else {
        return Ok(conditions);
    };
    Err(Reply::error(format!(
        "{conflict} options at the same time are not compatible"
    )))
}
